"""Check that each target of cibuildwheel installs without a compiler: `python wheels/dependencies.py`.

Resolves the runtime dependencies, from wheels only, for every target in `pyproject.toml`. Needs pip's index.
pip evaluates environment markers for the running interpreter; `build.py` installs with each real one.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import tomllib
from fnmatch import fnmatch
from itertools import product
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
# The tags that install on cibuildwheel's default images: glibc 2.28 and musl 1.2.
TAGS = {
    "manylinux": ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(5, 29))],
    "musllinux": ["musllinux_1_1", "musllinux_1_2"],
}


def targets(settings: dict[str, Any]) -> list[tuple[str, str, str]]:
    """The interpreter, C library and architecture of each wheel that `[tool.cibuildwheel]` selects."""
    return [
        (python, libc, arch)
        for pattern, libc, arch in product(settings["build"].split(), TAGS, settings["linux"]["archs"])
        if fnmatch(f"{(python := pattern.partition('-')[0])}-{libc}_{arch}", pattern)
    ]


def main() -> None:
    """Print a line for each target, and exit with an error if one lacks a wheel."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    failed = []
    with tempfile.TemporaryDirectory() as folder:
        for python, libc, arch in targets(project["tool"]["cibuildwheel"]) or sys.exit("no target is selected"):
            command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"]
            command += ["--only-binary=:all:", f"--dest={folder}", f"--python-version={python.removeprefix('cp')}"]
            command += [f"--platform={tag}_{arch}" for tag in TAGS[libc]]
            status = subprocess.run([*command, *project["project"]["dependencies"]], check=False).returncode
            name = f"{python}-{libc}_{arch}"
            print(f"{name}: {'FAILED' if status else 'ok'}", flush=True)
            if status:
                failed.append(name)
    if failed:
        sys.exit(f"wheels/dependencies.py: the dependencies do not resolve to wheels for {', '.join(failed)}")


if __name__ == "__main__":
    main()
