"""The command table: loads the rows of every family into the native dispatcher."""

import importlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.handlers import store_calls
from everwrite.server.commands.handlers.rows import Native, Row
from everwrite.server.commands.resp import dispatch
from everwrite.server.commands.types.folders import type_modules

__all__ = [
    "BY_NAME",
    "GROUP_OF",
    "MODULES",
    "SUBCOMMANDS",
    "TABLE",
    "has_flag",
    "is_write",
    "key_positions",
    "keys_of",
    "row_of",
    "with_stored_keys",
]

# The modules of `commands` that have rows, each with the group that COMMAND DOCS names. Those of types set `GROUP`.
_FAMILIES: Final = {
    "handlers.key_rows": "generic",
    "table.search": "search",
    "handlers.transaction_rows": "transactions",
    "handlers.blocking_rows": "blocking",
    "scripting.rows": "scripting",
    "table.pubsub": "pubsub",
    "table.connection": "connection",
    "table.server": "server",
    "table.acl": "acl",
    "table.sentinel": "sentinel",
    "table.cluster": "cluster",
    "handlers.extension_rows": "everwrite",
}
# As in Redis, HELP has one of these categories if all other subcommands have it.
_TOPICS: Final = frozenset({"@connection", "@keyspace", "@scripting", "@stream"})
_COMMANDS: Final = Path(__file__).parents[1]
# Import names by the short names that rows use.
_NATIVE_MODULES: Final = {
    path.stem: ".".join(["everwrite.server.commands", *path.relative_to(_COMMANDS).with_suffix("").parts])
    for folder in ("handlers", "types")
    for path in (_COMMANDS / folder).rglob("*.pyx")
}


def _rows_of(rows: Sequence[Row]) -> Iterator[Row]:
    """The rows of a family, and a HELP subcommand for each container that has none."""
    yield from rows
    names = {row.name for row in rows}
    for row in rows:
        subcommands = [set(each.categories) for each in rows if each.name.startswith(f"{row.name}|")]
        if subcommands and f"{row.name}|help" not in names:
            topic = " ".join(sorted(_TOPICS.intersection(*subcommands)))
            yield Row(f"{row.name}|help", 2, "loading stale", topic, row.since, "List the subcommands")


def _handler_of(row: Row) -> object:
    """The capsule of the C function that runs a row, or None."""
    if row.run is None:
        return None
    module, function = row.run if isinstance(row.run, Native) else row.shortcut or Native("store_calls", "run_python")
    function = function or "run_" + row.name.replace("|", "_").replace("-", "_").replace(".", "_")
    exported = importlib.import_module(_NATIVE_MODULES.get(module, module)).__pyx_capi__
    if function not in exported:
        raise ImportError(f"the row {row.name} needs {function} in {module}.pyx: write it, and rebuild")
    return exported[function]


def _load() -> dict[Row, str]:
    families = {module: module.GROUP for module in type_modules("rows.py", "*_rows.py")}
    families |= {importlib.import_module(f"everwrite.server.commands.{name}"): _FAMILIES[name] for name in _FAMILIES}
    found = {row: group for module, group in families.items() for row in _rows_of(module.ROWS)}
    # A family may add subcommands to a container of another.
    groups = {row: found[row] for row in sorted(found, key=lambda row: "|" in row.name)}
    flags = {row.name: row.flags for row in groups}
    for row in groups:
        index = dispatch.define(row, {*row.flags, *flags.get(row.name.partition("|")[0], ())}, _handler_of(row))
        if callable(row.run):
            store_calls.HANDLERS[index] = row.run
    return groups


GROUP_OF: Final = _load()
# The versions of the Redis modules whose commands are built in. Libraries look for them before they use these.
MODULES: Final = dict(
    [("search", 21005), *(each.MODULE for each in type_modules("rows.py") if hasattr(each, "MODULE"))]
)
# Every row, at its index in the native table.
TABLE: Final = tuple(GROUP_OF)
BY_NAME: Final = {row.name: row for row in TABLE}
SUBCOMMANDS: Final[dict[str, list[Row]]] = {}
for _row in TABLE:
    if "|" in _row.name:
        SUBCOMMANDS.setdefault(_row.name.partition("|")[0], []).append(_row)


def row_of(words: Sequence[bytes]) -> Row | None:
    """The row of a command, given as its words; of a known subcommand, that one's. None if it is unknown."""
    found = dispatch.locate(words)
    return TABLE[found[0]] if found else None


def has_flag(words: Sequence[bytes], flag: str) -> bool:
    """Whether a command is known and its row has a flag."""
    return (row := row_of(words)) is not None and flag in row.flags


def is_write(words: Sequence[bytes]) -> bool:
    """Whether a command may change the store."""
    return (row := row_of(words)) is not None and row.writes


def key_positions(words: Sequence[bytes]) -> list[int]:
    """The positions of the keys that a command names."""
    found = dispatch.locate(words)
    return found[1] if found else []


def with_stored_keys(words: Sequence[bytes], key_map: KeyMap, database: int) -> list[bytes]:
    """A client's command in the database with this id, with its keys in stored form."""
    stored = list(words)
    for position in key_positions(words):
        stored[position] = key_map.stored(database, words[position])
    return stored


def keys_of(words: Sequence[bytes]) -> list[bytes]:
    """The keys that a command is routed by: those it names or, if it is keyed and names none, the empty key."""
    found = dispatch.locate(words)
    if found is None:
        return []
    return [words[position] for position in found[1]] or ([b""] if TABLE[found[0]].keyed else [])
