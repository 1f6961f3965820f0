"""COMMAND and the HELP subcommands, derived from the command table."""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from everwrite.server.commands.handlers.command_table import (
    BY_NAME,
    GROUP_OF,
    SUBCOMMANDS,
    TABLE,
    key_positions,
    row_of,
)
from everwrite.server.commands.handlers.rows import OWN_FLAGS, KeySpec, Row
from everwrite.server.commands.resp.arguments import SYNTAX, CommandError, shown, word
from everwrite.server.commands.resp.glob import matches
from everwrite.server.commands.resp.resp import Simple
from everwrite.server.services.admin.command_arguments import arguments_of

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client

__all__ = ["COMMANDS", "help_of"]

TOP_LEVEL: Final = tuple(row for row in TABLE if "|" not in row.name)


def help_of(client: Client, args: list[bytes]) -> object:
    """The reply to the HELP subcommand of any container."""
    name = word(args[0])
    lines = [f"{name.upper()} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for row in SUBCOMMANDS[name]:
        lines += [row.name.partition("|")[2].upper(), f"    {row.summary}."]
    return [Simple(line) for line in lines]


class _Flags(frozenset[Simple]):
    """A set reply that keeps the order of the row, so that every node answers the same."""

    def __init__(self, flags: Iterable[Simple]) -> None:
        self._ordered = dict.fromkeys(flags)

    def __iter__(self) -> Iterator[Simple]:
        return iter(self._ordered)


def _flags(text: str) -> _Flags:
    return _Flags([Simple(flag) for flag in text.split()])


def _key_spec(spec: KeySpec) -> dict[str, object]:
    begin: dict[str, object] = {"type": "index", "spec": {"index": spec.start}}
    if spec.keyword:
        begin = {"type": "keyword", "spec": {"keyword": spec.keyword, "startfrom": spec.start}}
    find = {"type": "range", "spec": {"lastkey": spec.last, "keystep": spec.step, "limit": spec.limit}}
    if spec.counted:
        find = {"type": "keynum", "spec": {"keynumidx": 0, "firstkey": 1, "keystep": spec.step}}
    return {"flags": _flags(spec.flags), "begin_search": begin, "find_keys": find}


def _describe(row: Row) -> list[object]:
    flags = [flag for flag in row.flags if flag not in OWN_FLAGS] + ["movablekeys"] * row.movable_keys
    return [
        row.name,
        row.arity,
        _flags(" ".join(flags)),
        *row.key_range,
        _flags(" ".join(row.categories)),
        [],
        [_key_spec(spec) for spec in row.keys],
        [_describe(each) for each in SUBCOMMANDS.get(row.name, ())],
    ]


def _document(row: Row) -> dict[str, object]:
    document: dict[str, object] = {"summary": row.summary, "since": row.since, "group": GROUP_OF[row]}
    if arguments := arguments_of(row):
        document["arguments"] = arguments
    if row.name in SUBCOMMANDS:
        document["subcommands"] = {each.name: _document(each) for each in SUBCOMMANDS[row.name]}
    return document


def _named(args: list[bytes]) -> list[Row | None]:
    return [BY_NAME.get(word(arg)) for arg in args[2:]] or list(TOP_LEVEL)


def _command(client: Client, args: list[bytes]) -> object:
    if len(args) > 1:
        raise CommandError(f"ERR unknown subcommand '{shown(args[1])}'. Try COMMAND HELP.")
    return [_describe(row) for row in TOP_LEVEL]


def _list(client: Client, args: list[bytes]) -> object:
    if len(args) == 2:
        return [row.name for row in TABLE]
    if len(args) != 5 or word(args[2]) != "filterby" or word(args[3]) not in ("module", "aclcat", "pattern"):
        return SYNTAX
    if word(args[3]) == "aclcat":
        return [row.name for row in TABLE if f"@{word(args[4])}" in row.categories]
    return [row.name for row in TABLE if word(args[3]) == "pattern" and matches(args[4].lower(), row.name.encode())]


def _keys(words: list[bytes]) -> list[tuple[bytes, KeySpec]]:
    """The keys of a command, each with the specification that found it."""
    row = row_of(words)
    if row is None:
        raise CommandError("ERR Invalid command specified")
    if not row.keys:
        raise CommandError("ERR The command has no key arguments")
    if not row.accepts(len(words)):
        raise CommandError("ERR Invalid number of arguments specified for command")
    positions = key_positions(words)
    if not positions and "routed" not in row.flags:
        raise CommandError("ERR Invalid arguments specified for command")

    def spec_of(position: int) -> KeySpec:
        after = [spec for spec in row.keys if spec.keyword.encode() == words[position - 1].upper()]
        before = [spec for spec in row.keys if not spec.keyword and spec.start <= position]
        return (after or before or row.keys)[-1]

    return [(words[position], spec_of(position)) for position in positions]


COMMANDS: Final[dict[str, Callable[[Client, list[bytes]], object]]] = {
    "command": _command,
    "command|count": lambda client, args: len(TOP_LEVEL),
    "command|docs": lambda client, args: {row.name: _document(row) for row in _named(args) if row},
    "command|getkeys": lambda client, args: [key for key, _ in _keys(args[2:])],
    "command|getkeysandflags": lambda client, args: [[key, _flags(spec.flags)] for key, spec in _keys(args[2:])],
    "command|info": lambda client, args: [_describe(row) if row else None for row in _named(args)],
    "command|list": _list,
}
