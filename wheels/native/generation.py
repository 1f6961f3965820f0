"""Writes the Cython input of the units.

A unit includes copies of its files. A copy differs from the original only in its imports and its docstring, and has
the same relative path and line numbers, so that errors and tracebacks name the original. The copies of other
units' headers are pruned to the declarations that the unit needs.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

from wheels.native.pruning import DeclarationGraph
from wheels.native.sources import Source
from wheels.native.units import Unit

_EXTENSION_TYPE = re.compile(r"^cdef class (\w+)", re.MULTILINE)
_COMMAND_HANDLER = re.compile(r"^cdef void (run_\w+)\(Store store, Call\* call\) noexcept nogil", re.MULTILINE)
_PROLOGUE = '''\
"""The Cython modules of this package, compiled as one extension."""

from everwrite._extensions import register as _register_module

cdef extern from *:
    """
    #define ew_set_type_name(type, name) (((PyTypeObject*)(type))->tp_name = (name))

    /* Inlined, these are most of the branches in code that handles objects, and a quarter of its compile time. */
    static __attribute__((noinline, unused)) void ew_decref(PyObject* o) { Py_DECREF(o); }
    static __attribute__((noinline, unused)) void ew_decref_nullable(PyObject* o) { Py_XDECREF(o); }
    static inline void ew_xdecref(PyObject* o) { if (!__builtin_constant_p(!o) || o) ew_decref_nullable(o); }
    #undef Py_DECREF
    #undef Py_XDECREF
    #define Py_DECREF(o) ew_decref((PyObject*)(o))
    #define Py_XDECREF(o) ew_xdecref((PyObject*)(o))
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


def _pruned_copy(header: Source, unit_of: Mapping[str, str], needed: set[str]) -> str:
    """A copy with only the statements that declare or cimport the needed names."""
    original = header.text.split("\n")
    lines = [""] * len(original)
    for statement in header.statements:
        if statement.definitions & needed:
            kept = slice(statement.lines.start, statement.lines.stop)
            lines[kept] = original[kept]
    for each in header.imports:
        module, first = unit_of.get(each.module, each.module), each.lines[0]
        if each.alias not in needed or module == unit_of[header.module]:
            continue
        if each.name:
            lines[first] += ", " if lines[first] else f"from {module} cimport "
            lines[first] += each.name if each.alias == each.name else f"{each.name} as {each.alias}"
        else:
            lines[first] = original[first]
    return "\n".join(lines).rstrip()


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


def _handler_declarations(unit: Unit) -> str:
    """Declare the command handlers that no header does. Cython then exports them, for the command table."""
    declared = {name for header in unit.headers for name in header.definitions}
    handlers = (found for source in unit.implementations for found in _COMMAND_HANDLER.finditer(source.code))
    return "".join(f"{found[0]}\n" for found in handlers if found[1] not in declared)


def path_of(extension: str, suffix: str) -> Path:
    """The relative path of a generated file, given the extension's import name."""
    return Path(*extension.split(".")).with_suffix(suffix)


def _header_files(unit: Unit, copies: Mapping[Path, str]) -> dict[Path, str]:
    """A unit's `.pxd`, the copies that it includes, and its packages."""
    main = path_of(unit.name, ".pxd")
    files = {path: f"{text}\n" for path, text in copies.items() if text}
    files[main] = "".join(f'include "{path}"\n' for path in files)
    return files | {package / "__init__.py": "" for package in main.parents[:-1]}


class Generator:
    """Produces the text of Cython's input files, by relative path."""

    def __init__(self, units: list[Unit]) -> None:
        self._units = {unit.name: unit for unit in units}
        self._unit_of = {source.module: unit.name for unit in units for source in unit.headers + unit.implementations}
        self._graph = DeclarationGraph(units, self._unit_of)

    def headers(self, unit: Unit) -> dict[Path, str]:
        """The complete headers of a unit."""
        return _header_files(unit, {source.path: _copy(source, self._unit_of) for source in unit.headers})

    def inputs(self, unit: Unit) -> dict[Path, str]:
        """All that Cython reads to translate a unit, except its standard headers."""
        files = self.headers(unit) | {source.path: _copy(source, self._unit_of) for source in unit.implementations}
        files[path_of(unit.name, ".pxd")] += _handler_declarations(unit)
        files[path_of(unit.name, ".pyx")] = "\n".join(_implementation(unit)) + "\n"
        for name, needed in self._graph.needed_by(unit).items():
            if (other := self._units[name]) is not unit:
                copies = {header.path: _pruned_copy(header, self._unit_of, needed) for header in other.headers}
                files |= _header_files(other, copies)
        return files


def write_files(files: Mapping[Path, str], folder: Path) -> None:
    """Write generated files under `folder`, which is created if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text, encoding="utf-8")
