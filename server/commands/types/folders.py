"""Finds the modules in the types' folders, so that no other list names the types."""

from importlib import import_module
from pathlib import Path
from types import ModuleType

from everwrite.types.table import TYPE_FOLDERS


def type_modules(*patterns: str) -> list[ModuleType]:
    """Import the modules whose file names match, in the order of the table of kinds and then of the patterns."""
    return [
        import_module(f"everwrite.server.commands.types.{folder}.{path.stem}")
        for folder in TYPE_FOLDERS
        for pattern in patterns
        for path in sorted(Path(__file__).with_name(folder).glob(pattern))
    ]
