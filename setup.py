"""Build the Cython modules; docs/internals/build.md describes the steps.

The folders `engine/`, `server/` and `server/pyclient/` are the import packages `everwrite`, `everwrite.server` and
`everwrite.client`. A tree of symbolic links under `build/links` shows the sources under those names. mypy reads it,
and after `build_ext --inplace` it can be imported from: `PYTHONPATH=build/links`.
"""

import os
import subprocess
import sys
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent
# Build frontends do not put this file's folder on the path.
sys.path.insert(0, str(ROOT))

from wheels.interfaces import DeclarationError, write_interfaces  # noqa: E402
from wheels.native.generation import Generator, path_of, write_files  # noqa: E402
from wheels.native.stale_files import remove_stale_files  # noqa: E402
from wheels.native.translation import RUNTIME, Translation, translate  # noqa: E402
from wheels.native.units import UnitError, package_of, plan_units, read_sources  # noqa: E402

LINKS = Path("build") / "links"
GENERATED = Path("build") / "units"
EDITABLE_LIB = Path("build") / "editable"
ROOTS = {"everwrite": "engine", "everwrite.server": "server", "everwrite.client": "server/pyclient"}
CHECKED = bool(os.environ.get("EVERWRITE_CHECKED"))
# SLP vectorization copies two-word structs through the stack, which stalls store forwarding.
# The indentation check takes a quarter of gcc's time on a large file. Cython's output trips the other warnings.
CFLAGS = (
    "-g0 -fno-plt -fno-tree-slp-vectorize -Werror=implicit-function-declaration -Wno-misleading-indentation"
    " -Wno-unreachable-code -Wno-sign-compare -Wno-unused-function -Wno-attributes"
)
# Costly passes that gain nothing measurable. Jump threading must stay: Cython's conditions depend on it.
GCC_FLAGS = "-fno-schedule-insns2 -fno-gcse -fno-ipa-icf -Wno-discarded-qualifiers -Wno-maybe-uninitialized"
# These packages mostly call Python or the kernel: -O2 makes them no faster, and compiles 50% longer.
CALL_BOUND = {
    *(f"everwrite.{name}" for name in ("bindings", "feed", "fs", "integrity")),
    *(f"everwrite.server.{name}" for name in ("common.util", "requests.rpc", "services.web")),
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


def extension_of(name: str) -> Extension:
    """The extension with this import name. It gets its source when it is built, since an sdist must not list that."""
    link_flags = os.environ.get("EVERWRITE_LDFLAGS", "").split()
    return Extension(name, [], depends=["setup.py"], define_macros=MACROS, extra_link_args=link_flags)


def accepts(compiler: list[str], flags: str) -> bool:
    """Whether the compiler knows these options."""
    command = [*compiler, *flags.split(), "-Werror", "-E", "-xc", os.devnull]
    try:
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        sys.exit(f"error: the C compiler {compiler[0]} is not installed")


def write_c_files() -> None:
    """Translate each unit whose input changed."""
    generator = Generator(UNITS)
    for unit in UNITS:
        write_files(generator.headers(unit), GENERATED)  # for Cython code outside the packages
    jobs = [Translation(unit.name, generator.inputs(unit), DIRECTIVES) for unit in UNITS]
    cache = os.environ.get("CYTHON_CACHE_DIR")
    try:
        translate([*jobs, Translation(RUNTIME, {}, DIRECTIVES)], GENERATED, Path(cache) if cache else None, cores())
    except UnitError as error:
        sys.exit(f"error: {error}")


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
        super().run()
        link_tree()

    def build_extensions(self) -> None:
        flags = f"{CFLAGS} {GCC_FLAGS}" if accepts(self.compiler.compiler_so, GCC_FLAGS) else CFLAGS
        write_c_files()
        for extension in self.extensions:
            level = "-O1" if package_of(extension.name) in CALL_BOUND else "-O2"
            extension.extra_compile_args = os.environ.get("EVERWRITE_CFLAGS", f"{level} {flags}").split()
            extension.sources = [str(GENERATED / path_of(extension.name, ".c"))]
        super().build_extensions()

    def build_extension(self, extension: Extension) -> None:
        # One write, since several threads print.
        progress = f"compiling {self.extensions.index(extension) + 1}/{len(self.extensions)}: {extension.name}\n"
        print(progress, end="", flush=True)
        super().build_extension(extension)


os.chdir(ROOT)
try:
    write_interfaces(ROOT)
    # Largest first, so that all cores are busy until the end.
    UNITS = sorted(plan_units(read_sources(packages())), key=lambda unit: -unit.size)
except (DeclarationError, UnitError) as error:
    sys.exit(f"error: {error}")
link_tree()
setup(
    # Otherwise setuptools buries the progress under three lines for each file.
    script_args=["--quiet", *sys.argv[1:]],
    packages=list(packages()),
    package_dir=ROOTS,
    cmdclass={"build_ext": BuildUnits},
    ext_modules=[extension_of(name) for name in (RUNTIME, *(unit.name for unit in UNITS))],
)
