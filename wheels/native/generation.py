"""Writes the Cython input of the units.

A unit includes copies of its files. A copy differs from the original only in its imports and its docstring, and has
the same relative path and line numbers, so that errors and tracebacks name the original.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

import Cython

from wheels.native.sources import Source
from wheels.native.units import Unit

_EXTENSION_TYPE = re.compile(r"^cdef class (\w+)", re.MULTILINE)
_PROLOGUE = '''\
"""The Cython modules of this package, compiled as one extension."""

from everwrite._extensions import register as _register_module

cdef extern from *:
    """
    #define ew_set_type_name(type, name) (((PyTypeObject*)(type))->tp_name = (name))
    """
    void ew_set_type_name(object type, const char* name)
'''


def _copy(source: Source, unit_of: Mapping[str, str]) -> str:
    """The text without its docstring and its imports from the same unit. Other cimports name units."""
    lines = source.text.split("\n")
    blank = [source.docstring[1]]
    for each in source.imports:
        if unit_of.get(each.module) == unit_of[source.module]:
            blank.append(each.lines)
        elif each.keyword == "cimport" and each.module in unit_of:
            first = each.lines[0]
            lines[first] = lines[first].replace(f"from {each.module} ", f"from {unit_of[each.module]} ")
    for numbers in blank:
        lines[numbers.start : numbers.stop] = [""] * len(numbers)
    return "\n".join(lines)


def _implementation(unit: Unit) -> Iterator[str]:
    """The lines of a unit's `.pyx`. Each module's definitions get its name instead of the unit's."""
    definitions = defaultdict(set)
    for source in unit.headers + unit.implementations:
        definitions[source.module] |= source.definitions - {"__all__"}
    yield _PROLOGUE
    for source in unit.implementations:
        module = source.module
        defined = " ".join(sorted(definitions[module]))
        imported = " ".join(sorted({each.alias for each in source.imports if each.keyword == "import"}))
        yield f'include "{source.path}"'
        for name in _EXTENSION_TYPE.findall(source.code):
            yield f'ew_set_type_name({name}, b"{module}.{name}")'
        yield f"_register_module(globals(), {module!r}, {source.docstring[0]!r}, {defined!r}, {imported!r})"


def source_of(unit: Unit) -> Path:
    """The path of a unit's `.pyx`, relative to the generated tree."""
    return Path(*unit.name.split(".")).with_suffix(".pyx")


def generate(units: list[Unit], folder: Path) -> None:
    """Bring the tree in `folder` up to date. Files that do not change keep their times, and are not compiled again."""
    unit_of = {source.module: unit.name for unit in units for source in unit.headers + unit.implementations}
    # pip installs Cython anew for each build. Its headers would have other times and paths, and invalidate every unit.
    standard = Path(Cython.__file__).with_name("Includes")
    files = {path.relative_to(standard): path.read_text(encoding="utf-8") for path in standard.rglob("*.pxd")}
    for unit in units:
        main = source_of(unit)
        files |= {package / "__init__.py": "" for package in main.parents[:-1]}
        files |= {source.path: _copy(source, unit_of) for source in unit.headers + unit.implementations}
        files[main] = "\n".join(_implementation(unit)) + "\n"
        files[main.with_suffix(".pxd")] = "".join(f'include "{source.path}"\n' for source in unit.headers)
    for path, text in files.items():
        target = folder / path
        if not target.exists() or target.read_text(encoding="utf-8") != text:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text, encoding="utf-8")
    for stale in {*folder.rglob("*.pyx"), *folder.rglob("*.pxd")} - {folder / path for path in files}:
        stale.unlink()
        if stale.suffix == ".pyx":
            stale.with_suffix(".c").unlink(missing_ok=True)
