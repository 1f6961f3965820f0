"""Build the Cython modules; docs/internals/build.md describes the steps.

The folders `engine/`, `server/` and `server/pyclient/` are the import packages `everwrite`, `everwrite.server` and
`everwrite.client`. A tree of symbolic links under `build/links` shows the sources under those names. mypy reads it,
and after `build_ext --inplace` it can be imported from: `PYTHONPATH=build/links`.
"""

import contextlib
import gc
import multiprocessing
import os
import sys
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent
# Build frontends do not put this file's folder on the path.
sys.path.insert(0, str(ROOT))

from wheels.native.generation import generate, source_of  # noqa: E402
from wheels.native.stale_files import remove_stale_files  # noqa: E402
from wheels.native.units import Unit, UnitError, package_of, plan_units, read_sources  # noqa: E402

LINKS = Path("build") / "links"
GENERATED = Path("build") / "units"
EDITABLE_LIB = Path("build") / "editable"
ROOTS = {"everwrite": "engine", "everwrite.server": "server", "everwrite.client": "server/pyclient"}
# The parts of Cython's runtime that the units share.
RUNTIME = "everwrite._cython"
CHECKED = bool(os.environ.get("EVERWRITE_CHECKED"))
# SLP vectorization copies two-word structs through the stack, which stalls store forwarding.
# The indentation check takes a quarter of gcc's time on a large file.
CFLAGS = "-g0 -fno-plt -fno-tree-slp-vectorize -Wno-unreachable-code -Wno-misleading-indentation"
# These packages mostly call Python or the kernel: -O2 makes them no faster, and compiles 50% longer.
CALL_BOUND = {
    *(f"everwrite.{name}" for name in ("bindings", "feed", "fs", "integrity")),
    *(f"everwrite.server.{name}" for name in ("common.util", "requests.quorum", "services.web")),
    *(f"everwrite.server.tools.{name}" for name in ("sink", "transfer")),
}
# Module initialization is a fifth of the code, and runs once.
MACROS = [("CYTHON_SMALL_CODE", '__attribute__((cold, optimize("O0")))')]
DIRECTIVES = {
    "language_level": 3,
    "cdivision": True,
    "wraparound": False,
    "boundscheck": CHECKED,
    "initializedcheck": CHECKED,
    "autotestdict": False,
    "auto_pickle": False,
    "binding": True,
    "emit_code_comments": False,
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
    return {name: folder.relative_to(ROOT) for folder, name in names.items()}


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
            if source.is_file() and not link.is_symlink():
                link.symlink_to(os.path.relpath(source, target))


def c_file(extension: str) -> Path:
    """The C file of an extension, relative to GENERATED."""
    return Path(*extension.split(".")).with_suffix(".c")


def extension_of(name: str) -> Extension:
    """The extension with this import name. It gets its source when it is built, since an sdist must not list that."""
    level = "-O1" if package_of(name) in CALL_BOUND else "-O2"
    return Extension(
        name,
        [],
        depends=["setup.py"],
        define_macros=MACROS,
        extra_compile_args=os.environ.get("EVERWRITE_CFLAGS", f"{level} {CFLAGS}").split(),
        extra_link_args=os.environ.get("EVERWRITE_LDFLAGS", "").split(),
    )


def translate(units: list[Unit]) -> None:
    """Write the C file of each unit whose sources changed."""
    generate(units, GENERATED)
    cache = os.environ.get("CYTHON_CACHE_DIR")
    cache = cache and str(Path(cache).resolve())
    # With the default threshold, Cython spends a quarter of its time in garbage collection.
    gc.set_threshold(1_000_000, 2, 2)
    # Seen from there, the copy of a source file has the original's path.
    with contextlib.chdir(GENERATED):
        cythonize(
            [
                Extension(RUNTIME, [str(c_file(RUNTIME))]),
                *(Extension(unit.name, [str(source_of(unit))]) for unit in units),
            ],
            shared_utility_qualified_name=RUNTIME,
            emit_linenums=True,  # the C compiler's messages then name the Cython source
            include_path=["."],
            compiler_directives=DIRECTIVES,
            cache=cache or False,
            nthreads=translators(),
        )


class BuildUnits(build_ext):
    """Translates and compiles on all cores, then links what an in-place build wrote beside the sources."""

    def finalize_options(self) -> None:
        super().finalize_options()
        if self.parallel is None:
            self.parallel = cores()

    def run(self) -> None:
        if self.editable_mode:
            # setuptools would use a new temporary folder, and so compile everything each time.
            self.build_lib = str(EDITABLE_LIB)
        remove_stale_files(packages(), {each.name for each in self.extensions}, Path(self.build_lib))
        translate(UNITS)
        for extension in self.extensions:
            extension.sources = [str(GENERATED / c_file(extension.name))]
        super().run()
        link_tree()


os.chdir(ROOT)
try:
    # Largest first, so that all cores are busy until the end.
    UNITS = sorted(plan_units(read_sources(packages())), key=lambda unit: -unit.size)
except UnitError as error:
    sys.exit(f"error: {error}")
link_tree()
setup(
    packages=list(packages()),
    package_dir=ROOTS,
    cmdclass={"build_ext": BuildUnits},
    ext_modules=[extension_of(name) for name in (RUNTIME, *(unit.name for unit in UNITS))],
)
