"""Removes what earlier builds made of sources that are gone: it would be installed, and hide the current code."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path


def remove_stale_files(packages: Mapping[str, Path], extensions: Collection[str], build_lib: Path) -> None:
    """Delete stale extensions beside the sources, and all stale files in `build_lib`.

    Args:
        packages: The source folders, by import name.
        extensions: The import names of the current extensions.
        build_lib: The folder that setuptools packs into the wheel.
    """

    def is_current(package: str, path: Path) -> bool:
        if path.suffix == ".so":
            return f"{package}.{path.name.partition('.')[0]}" in extensions
        # A package's data may lie in folders that are no packages.
        parts = package.split(".")
        for depth in range(len(parts), 0, -1):
            if (folder := packages.get(".".join(parts[:depth]))) is not None:
                return folder.joinpath(*parts[depth:], path.name).exists()
        return False

    built = [(package, path) for package, folder in packages.items() for path in folder.glob("*.so")]
    built += [(".".join(path.parent.relative_to(build_lib).parts), path) for path in build_lib.rglob("*")]
    for package, path in built:
        if path.is_file() and not is_current(package, path):
            path.unlink()
