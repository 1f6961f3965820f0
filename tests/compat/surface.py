"""Snapshot the public surface of a release: `python -m tests.compat.surface VERSION [MODULE ...]`.

Run it once, at the release commit. The snapshot covers the exports of the main and client packages, the modules that
define them, the modules of earlier snapshots, each MODULE, the CLI, the settings, the HTTP routes and the Redis
commands. It is never overwritten.
"""

from __future__ import annotations

import argparse
import enum
import inspect
import json
import re
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import click
from starlette.applications import Starlette

import everwrite
from everwrite import client
from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.common.settings.config import SETTINGS
from everwrite.server.services.web.app import make_app
from everwrite.server.tools.cmdline.cli import cli

FOLDER = Path(__file__).resolve().parent
PUBLIC_MEMBER = re.compile(
    r"[^_].*|__(a?enter|a?exit|a?iter|a?next|(get|set|del)item|len|contains|reversed|bool|int|index|call"
    r"|eq|[lg][te]|[ir]?(add|sub|and|or|xor))__"
)
VARIADIC = ("*", "**")
# In the order of `inspect.Parameter.kind`.
KINDS = ("positional", "either", "*", "keyword", "**")

Entries = dict[str, dict[str, Any]]


def literal(value: Any) -> str:
    """A default value as text that is independent of module paths and memory addresses."""
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, tuple | list):
        return f"({', '.join(map(literal, value))})"
    if isinstance(value, Path):
        return repr(str(value))
    return repr(value) if isinstance(value, str | bytes | int | float | None) else "<object>"


def parameters(function: Any) -> list[str] | None:
    """The parameters as `KIND NAME[=DEFAULT]`, or None if there is no introspectable signature."""
    try:
        found = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return None
    # Client methods wrap plain functions, whose signatures have no `self`.
    if found and found[0].name == "self":
        del found[0]
    return [
        f"{KINDS[each.kind]} {each.name}" + ("" if each.default is each.empty else f"={literal(each.default)}")
        for each in found
    ]


def accepts_same_calls(old: Sequence[str], new: Sequence[str]) -> bool:
    """Whether every call that is valid for the `old` parameters means the same for the `new` ones."""

    def split(parameter: str) -> tuple[str, str, str]:
        kind, _, rest = parameter.partition(" ")
        name, _, default = rest.partition("=")
        return kind, name, default

    unmatched = dict(enumerate(map(split, new)))
    for position, (kind, name, default) in enumerate(map(split, old)):
        for index, (new_kind, new_name, new_default) in unmatched.items():
            if (
                (new_kind == kind or (new_kind == "either" and kind not in VARIADIC))
                and (index == position or kind in ("keyword", "**"))
                and (new_name == name or kind in ("positional", *VARIADIC))
                and default in ("", new_default)
            ):
                del unmatched[index]
                break
        else:
            return False
    return all(default or kind in VARIADIC for kind, _, default in unmatched.values())


def path_of(value: Any) -> str:
    """The `MODULE:NAME` at which a class or function is defined."""
    return f"{value.__module__}:{value.__name__}"


def is_ours(value: Any) -> bool:
    """Whether the value is a class or function defined by this project."""
    return (inspect.isclass(value) or inspect.isroutine(value)) and value.__module__.startswith(everwrite.__name__)


def describe(owner: Any, name: str) -> dict[str, Any]:
    """The calling convention of an attribute of a module or class. Raises AttributeError if it is missing."""
    value = getattr(owner, name)
    if isinstance(value, enum.Enum):
        return {"value": literal(value.value)}
    if not callable(value):
        return {"callable": False}
    if isinstance(value, enum.EnumType):
        return {}  # Its signature depends on the Python version.
    found = parameters(value)
    return {"async": inspect.iscoroutinefunction(value)} | ({} if found is None else {"parameters": found})


def public_names(module: ModuleType) -> set[str]:
    """The module's `__all__`, and the public classes and functions that it defines."""
    defined = {name for name, value in vars(module).items() if is_ours(value) and value.__module__ == module.__name__}
    return {*getattr(module, "__all__", ()), *(name for name in defined if not name.startswith("_"))}


def members(cls: type) -> Iterator[tuple[str, dict[str, Any]]]:
    """Public attributes, including inherited ones, except those of built-in types."""
    for name in filter(PUBLIC_MEMBER.fullmatch, dir(cls)):
        base = next((base for base in cls.__mro__ if name in vars(base)), object)
        if is_ours(base) or base.__module__ == "collections.abc":
            yield name, {} if name.startswith("_") else describe(cls, name)


def python_api(extra_modules: Sequence[str]) -> Entries:
    """Public names by `MODULE:NAME[.ATTRIBUTE]`; a re-export refers to its definition."""
    exported = [getattr(package, name) for package in (everwrite, client) for name in package.__all__]
    paths = {everwrite.__name__, client.__name__, *(value.__module__ for value in exported), *extra_modules}
    entries: Entries = {}
    # The import path of a moved module differs from its `__name__`.
    for import_path in paths:
        module = import_module(import_path)
        for name in public_names(module):
            path, value = f"{import_path}:{name}", getattr(module, name)
            if is_ours(value) and value.__module__ in paths and path_of(value) != path:
                entries[path] = {"same_as": path_of(value)}
                continue
            entries[path] = describe(module, name)
            # Server classes stay importable, but their attributes are internal.
            if inspect.isclass(value) and "server" not in module.__name__.split("."):
                entries[path]["bases"] = [
                    path_of(base)
                    for base in value.__mro__[1:-1]
                    if base in exported or not (is_ours(base) or base.__name__.startswith("_"))
                ]
                entries |= {f"{path}.{member}": entry for member, entry in members(value)}
    return entries


def exports() -> Entries:
    """The names in `__all__` of the main and client packages."""
    return {package.__name__: {"names": sorted(package.__all__)} for package in (everwrite, client)}


def cli_commands(command: click.Command = cli, path: str = "everwrite") -> Entries:
    """Every command, flag and positional argument."""
    context = click.Context(command)
    entries: Entries = {path: {}}
    position = 0
    for parameter in command.get_params(context):
        entry: dict[str, Any] = {"required": parameter.required, "nargs": parameter.nargs}
        if isinstance(parameter.type, click.Choice):
            entry["choices"] = list(parameter.type.choices)
        # The representation of "no default" depends on the click version.
        if isinstance(parameter.default, str | int | float | Path) and parameter.default is not False:
            entry["default"] = literal(parameter.default)
        if isinstance(parameter, click.Option):
            entry["nargs"] = 0 if parameter.is_flag else parameter.nargs
            entry |= {name: value for name in ("multiple", "envvar") if (value := getattr(parameter, name))}
            entries |= {f"{path} {flag}": entry for flag in (*parameter.opts, *parameter.secondary_opts)}
        else:
            position += 1
            entries[f"{path} ${position}"] = entry
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            entries |= cli_commands(command.get_command(context, name), f"{path} {name}")
    return entries


def settings() -> Entries:
    """Every configuration setting, by its key in the TOML file."""
    return {each.path: {"flag": each.flag, "variable": each.variable, "default": each.default} for each in SETTINGS}


def http_routes() -> Entries:
    """Every `METHOD PATH` of a node, without the names of path parameters."""
    # `make_app` returns a wrapper, so capture the application as it is constructed.
    with mock.patch.object(Starlette, "__init__", autospec=True, side_effect=Starlette.__init__) as constructor:
        make_app(mock.MagicMock())
    routes = constructor.call_args.args[0].routes
    return {f"{method} {re.sub('{.*?}', '{}', route.path)}": {} for route in routes for method in route.methods}


def redis_commands() -> Entries:
    """Every Redis command, with its arity and key positions."""
    return {command.name: {"arity": command.arity, "keys": literal(command.key_range)} for command in TABLE}


SECTIONS = {"exports": exports, "cli": cli_commands, "settings": settings, "http": http_routes, "redis": redis_commands}


def released_modules() -> set[str]:
    """The modules that the existing snapshots cover."""
    snapshots = [json.loads(path.read_text(encoding="ascii")) for path in FOLDER.glob("surface-*.json")]
    return {path.partition(":")[0] for snapshot in snapshots for path in snapshot["python"]}


def main() -> None:
    """Write the snapshot of the installed build, one entry per line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", help="the number of the release, which names the snapshot")
    parser.add_argument("modules", nargs="*", help="further modules that the docs tell users to import")
    arguments = parser.parse_args()
    target = FOLDER / f"surface-{arguments.version}.json"
    if target.exists():
        sys.exit(f"{target.name} exists: the snapshot of a release is never regenerated")
    modules = [*released_modules(), *arguments.modules]
    sections = {"python": python_api(modules)} | {name: collect() for name, collect in SECTIONS.items()}
    blocks = []
    for name, entries in sections.items():
        lines = ",\n".join(f" {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries))
        blocks.append(f'"{name}": {{\n{lines}\n}}')
    target.write_text("{\n" + ",\n".join(blocks) + "\n}\n", encoding="ascii")


if __name__ == "__main__":
    main()
