"""The product's source files and their import names."""

from pathlib import Path

from tests.support import ROOT
from wheels.interfaces import PATTERN

ROOTS = {"server/pyclient": "everwrite.client", "server": "everwrite.server", "engine": "everwrite"}


def sources(*suffixes: str) -> list[Path]:
    """Every source file with one of the suffixes, without those that the build generates."""
    paths = (path for top in ("engine", "server") for path in (ROOT / top).rglob("*"))
    return sorted(path for path in paths if path.suffix in suffixes and not path.match(PATTERN))


def module_of(path: Path) -> str:
    """The import name of a source file."""
    folder = next(folder for folder in ROOTS if path.is_relative_to(ROOT / folder))
    parts = path.relative_to(ROOT / folder).with_suffix("").parts
    return ".".join([ROOTS[folder], *parts]).removesuffix(".__init__")
