"""Groups the Cython modules into units, each of which becomes one extension."""

from __future__ import annotations

import builtins
import runpy
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from wheels.native.sources import Source

# A module that imports one of these is kept apart, so that the rest of its package loads quickly.
SLOW_IMPORTS = frozenset({"numpy"})
# The engine cannot be imported before it is built.
package_of: Callable[[str], str] = runpy.run_path(str(Path(__file__).parents[2] / "engine/_units.py"))["package_of"]


class UnitError(Exception):
    """The sources cannot be compiled together. The message names the files."""


@dataclass(frozen=True)
class Unit:
    """The files of one extension. Each comes after the files that it depends on."""

    name: str
    headers: list[Source]
    implementations: list[Source]

    @property
    def size(self) -> int:
        """The characters in its `.pyx` files, as a measure of the time that it takes to compile."""
        return sum(len(source.text) for source in self.implementations)


def read_sources(packages: Mapping[str, Path]) -> list[Source]:
    """The Cython files of the packages, given by import name, and the Python files that share a package with them."""
    files = {
        path: f"{package}.{path.stem}"
        for package, folder in packages.items()
        for path in sorted(folder.iterdir())
        if path.suffix in (".py", ".pyx", ".pxd")
    }
    compiled = {package_of(module) for path, module in files.items() if path.suffix != ".py"}
    return [Source(path, module) for path, module in files.items() if package_of(module) in compiled]


def _siblings_imported(sources: Iterable[Source]) -> dict[str, set[str]]:
    """For each module, the modules of its own package that it imports or cimports."""
    graph: dict[str, set[str]] = {source.module: set() for source in sources}
    for source in sources:
        for each in source.imports:
            graph[source.module] |= {
                name
                for name in (each.module, f"{each.module}.{each.name}")
                if name in graph and name != source.module and package_of(name) == package_of(source.module)
            }
    return graph


def _in_dependency_order(roots: Iterable[str], graph: Mapping[str, set[str]]) -> list[str]:
    """The roots and what they reach, dependencies first. Cycles are allowed, as they are between `.pyx` files."""
    order: list[str] = []
    seen: set[str] = set()

    def visit(module: str) -> None:
        if module not in seen:
            seen.add(module)
            for dependency in sorted(graph[module]):
                visit(dependency)
            order.append(module)

    for root in sorted(roots):
        visit(root)
    return order


def _stages(native: set[str], slow: set[str], graph: Mapping[str, set[str]]) -> dict[str, int]:
    """Number the units of a package from 1.

    If `a.pyx` imports `b.py`, which imports `c.pyx`, then one unit for `a` and `c` would be an import cycle.
    """
    reached = {module: native.intersection(_in_dependency_order([module], graph)) for module in graph}
    stages = {}
    for module in sorted(native, key=lambda module: len(reached[module])):
        through_python = {each for other in reached[module] for name in graph[other] - native for each in reached[name]}
        if module in through_python:
            raise UnitError(f"{module} imports itself through a Python module")
        stages[module] = 1 + max((stages[each] for each in through_python), default=int(bool(reached[module] & slow)))
    return stages


def plan_units(sources: list[Source]) -> list[Unit]:
    """Group the Cython files: one unit for a package, or more if its imports require it.

    Raises UnitError if two files of a unit give one name different meanings.
    """
    headers = [source for source in sources if source.path.suffix == ".pxd"]
    implementations = [source for source in sources if source.path.suffix == ".pyx"]
    graph = _siblings_imported(sources)
    members = defaultdict(set)
    slow = {source.module for source in implementations if SLOW_IMPORTS & {each.module for each in source.imports}}
    for module, stage in _stages({source.module for source in headers + implementations}, slow, graph).items():
        members[f"{package_of(module)}._native{stage if stage > 1 else ''}"].add(module)

    def ordered(files: list[Source], modules: set[str], graph: Mapping[str, set[str]]) -> list[Source]:
        found = {source.module: source for source in files if source.module in modules}
        return [found[module] for module in _in_dependency_order(found, graph) if module in found]

    header_graph = _siblings_imported(headers)
    units = [
        Unit(name, ordered(headers, modules, header_graph), ordered(implementations, modules, graph))
        for name, modules in sorted(members.items())
    ]
    if conflicts := [line for unit in units for line in _conflicts(unit)]:
        raise UnitError("\n".join(["the Cython files of a package share one namespace:", *conflicts]))
    return units


def _conflicts(unit: Unit) -> Iterator[str]:
    """Describe the names with several meanings. Cython would silently let one Python name replace another."""
    sources = unit.headers + unit.implementations
    modules = {source.module for source in sources}
    meanings: dict[str, dict[str, Path]] = defaultdict(dict)
    bound = defaultdict(set)
    for source in sources:
        for name in source.definitions - {"__all__"}:
            meanings[name][f"{source.module}.{name}"] = source.path
        for each in source.imports:
            if each.module in modules and each.alias == each.name:
                continue
            if each.module in modules or f"{each.module}.{each.name}" in modules:
                yield f"{source.path}:{each.lines[0] + 1}: within a package, import a module's names, without `as`"
            origin = f"{each.module}.{each.name}" if each.name else each.alias
            meanings[each.alias][f"{each.keyword} {origin}"] = source.path
        bound[source.module] |= source.definitions | {each.alias for each in source.imports}
    for source in sources:
        for name in source.identifiers.intersection(meanings, vars(builtins)) - bound[source.module]:
            meanings[name][f"the built-in {name}"] = source.path
    for name, found in sorted(meanings.items()):
        if len(found) > 1:
            yield f"{name} is " + ", and ".join(f"{meaning} in {path}" for meaning, path in found.items())
