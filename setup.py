"""Build the Cython modules.

The folders `engine/`, `server/` and `server/pyclient/` are the import packages `everwrite`,
`everwrite.server` and `everwrite.client`. Cython resolves `cimport` by import name, so a tree of
symbolic links under `build/links` shows the sources under those names. mypy
reads the same tree, and after `build_ext --inplace` it can be imported from:
`PYTHONPATH=build/links`.
"""

import gc
import multiprocessing
import os
from pathlib import Path

import Cython
from Cython.Build import cythonize
from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent
LINKS = Path("build") / "links"
INCLUDES = Path("build") / "includes"
ROOTS = {"everwrite": "engine", "everwrite.server": "server", "everwrite.client": "server/pyclient"}
CHECKED = bool(os.environ.get("EVERWRITE_CHECKED"))
# SLP vectorization copies two-word structs through the stack, which stalls store forwarding.
CFLAGS = "-O2 -g0 -fno-plt -fno-tree-slp-vectorize -Wno-unreachable-code"
DIRECTIVES = {
    "language_level": 3,
    "cdivision": True,
    "wraparound": False,
    "boundscheck": CHECKED,
    "initializedcheck": CHECKED,
    "autotestdict": False,
    "binding": True,
}


def cores() -> int:
    """How many processes can work at once here."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def translators() -> int:
    """How many processes translate to C; 0: this one does. Those that aren't forked would run this file again."""
    return cores() if multiprocessing.get_start_method() == "fork" else 0


def packages() -> dict[str, Path]:
    """The source directory of every package, by import name."""
    # A nested root comes later and takes its directories over.
    names = {
        marker.parent: ".".join([package, *marker.parent.relative_to(ROOT / folder).parts])
        for package, folder in ROOTS.items()
        for marker in sorted((ROOT / folder).rglob("__init__.py"))
    }
    return {name: folder for folder, name in names.items()}


def remove_stale_modules() -> None:
    """Delete in-place extension modules whose source is gone: they would stay importable."""
    for folder in packages().values():
        for built in folder.glob("*.so"):
            if not built.with_name(built.name.partition(".")[0] + ".pyx").exists():
                built.unlink()


def link_tree() -> None:
    """Show every file of the packages under its import name, and no file that is gone."""
    for link in list((ROOT / LINKS).rglob("*")):
        if link.is_symlink() and not link.exists():
            link.unlink()
    for package, folder in packages().items():
        target = ROOT / LINKS / package.replace(".", "/")
        target.mkdir(parents=True, exist_ok=True)
        for source in folder.iterdir():
            link = target / source.name
            # Generated C files are left out: Cython writes its own beside the links.
            if source.is_file() and source.suffix != ".c" and not link.is_symlink():
                link.symlink_to(os.path.relpath(source, target))


def link_includes() -> None:
    """Give Cython's own `.pxd` files a relative path: its cache keys include paths, and pip installs it anywhere."""
    (ROOT / INCLUDES).unlink(missing_ok=True)
    (ROOT / INCLUDES).symlink_to(Path(Cython.__file__).resolve().parent / "Includes")


def extensions() -> list[Extension]:
    """One extension a `.pyx`, named as it is imported."""
    compile_args = os.environ.get("EVERWRITE_CFLAGS", CFLAGS).split()
    link_args = os.environ.get("EVERWRITE_LDFLAGS", "").split()
    return [
        Extension(
            f"{package}.{source.stem}",
            [str(LINKS / package.replace(".", "/") / source.name)],
            extra_compile_args=compile_args,
            extra_link_args=link_args,
        )
        for package, folder in packages().items()
        for source in sorted(folder.glob("*.pyx"))
    ]


class BuildAndLink(build_ext):
    """Builds the extensions on all cores, then links what an in-place build wrote beside the sources."""

    def finalize_options(self) -> None:
        super().finalize_options()
        if self.parallel is None:
            self.parallel = cores()

    def run(self) -> None:
        super().run()
        link_tree()


# With the default threshold, Cython spends a quarter of its time in garbage collection.
gc.set_threshold(1_000_000, 2, 2)
os.chdir(ROOT)
remove_stale_modules()
link_tree()
link_includes()
setup(
    packages=list(packages()),
    package_dir=ROOTS,
    cmdclass={"build_ext": BuildAndLink},
    ext_modules=cythonize(
        extensions(),
        include_path=[str(LINKS), str(INCLUDES)],
        compiler_directives=DIRECTIVES,
        cache=os.environ.get("CYTHON_CACHE_DIR", False),
        nthreads=translators(),
    ),
)
