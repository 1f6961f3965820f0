"""Rows of the command table: JSON commands. `since` is the version of RedisJSON."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.events import (
    Event,
    Executed,
)
from everwrite.server.commands.handlers.merges import Merge, Order, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key, key_range
from everwrite.server.commands.types.json import json_commands as run

_READ: Final = (key(1, "RO access"),)
_UPDATE: Final = (key(1, "RW access update"),)
_INSERT: Final = (key(1, "RW insert"),)
_DELETE: Final = (key(1, "RW delete"),)
_PATHS: Final = Merge(Outcome.ORDERED, "Writes to different paths survive; for one path the last writer wins.")
# A write below the root depends on the document, as XX does.
_SETS: Final = _PATHS.but(merges.BELOW_ROOT, _PATHS.at(Order.HOME))
# An ordered edit inside a container would bring it back after a concurrent removal, so the two share one order.
_REMOVES: Final = merges.REMOVES_SEEN.at(Order.HOME)
_DELETES: Final = merges.REMOVES_SEEN.but(merges.BELOW_ROOT, _REMOVES)
_FILTERS: Final = Merge(Outcome.RACE, "The filter can match in two regions.")


def _set_documents_events(command: Executed) -> list[Event]:
    return [("d", "json.mset", state) for state in command.keys]


GROUP = "json"
MODULE = "ReJSON", 20803
ROWS: tuple[Row, ...] = (
    Row("json.set", -4, "write denyoom", "@json", "1.0.0", "Set the value at a path", syntax="key path value [NX|XX]",
        keys=(key(1, "RW update"),), run=run.put, shortcut=Native("json_shortcuts"),
        merge=_SETS.but("NX", merges.IF_ABSENT).but("XX", merges.IF_PRESENT),
        differs="FPHA is accepted, and numbers stay doubles."),
    Row("json.mset", -4, "write denyoom", "@json", "2.6.0", "Set values in several documents",
        syntax="(key path value)...", keys=(key_range(1, -1, 3, "RW update"),), run=run.put_many, merge=_SETS,
        event=_set_documents_events,
        differs="It is atomic, so its keys must be in one replica set."),
    Row("json.merge", 4, "write denyoom", "@json", "2.6.0", "Apply a merge patch (RFC 7396) at a path",
        syntax="key path value", keys=(key(1, "RW update"),), run=run.merge, merge=_PATHS.at(Order.HOME)),
    Row("json.get", -2, "readonly", "@json", "1.0.0", "Get the values at paths as JSON text",
        syntax="key [INDENT text] [NEWLINE text] [SPACE text] [path...]", keys=_READ, run=run.get,
        shortcut=Native("json_shortcuts")),
    Row("json.mget", -3, "readonly", "@json", "1.0.0", "Get the values at a path from several documents",
        syntax="key... path", keys=(key_range(1, -2, 1, "RO access"),), run=run.get_many, split="in_order"),
    Row("json.del", -2, "write", "@json", "1.0.0", "Delete the values at a path", syntax="key [path]", keys=_DELETE,
        run=run.delete, merge=_DELETES),
    Row("json.forget", -2, "write", "@json", "1.0.0", "The same as JSON.DEL", syntax="key [path]", keys=_DELETE,
        run=run.delete, merge=_DELETES, event="json.del"),
    Row("json.clear", -2, "write", "@json", "2.0.0", "Empty containers and set numbers to 0", syntax="key [path]",
        keys=_DELETE, run=run.clear, merge=_REMOVES),
    Row("json.type", -2, "readonly", "@json", "1.0.0", "Get the types of values", syntax="key [path]", keys=_READ,
        run=run.type_of),
    Row("json.resp", -2, "readonly", "@json", "1.0.0", "Get values as nested RESP arrays", syntax="key [path]",
        keys=_READ, run=run.resp),
    Row("json.numincrby", 4, "write denyoom", "@json", "1.0.0", "Add to numbers", syntax="key path value", keys=_UPDATE,
        run=run.increment, merge=merges.INCREMENTS_ADD.but(merges.FILTERED, _FILTERS),
        differs="Increments have 17 decimal places."),
    Row("json.nummultby", 4, "write denyoom", "@json", "1.0.0", "Multiply numbers", syntax="key path value",
        keys=_UPDATE, run=run.multiply, merge=merges.REWRITES),
    Row("json.toggle", -2, "write denyoom", "@json", "2.0.0", "Negate booleans", syntax="key [path]", keys=_UPDATE,
        run=run.toggle, merge=merges.REWRITES),
    Row("json.strappend", -3, "write denyoom", "@json", "1.0.0", "Append to strings", syntax="key [path] value",
        keys=_INSERT, run=run.append_text, merge=merges.REWRITES),
    Row("json.strlen", -2, "readonly", "@json", "1.0.0", "Get the lengths of strings in bytes", syntax="key [path]",
        keys=_READ, run=run.text_length),
    Row("json.arrappend", -4, "write denyoom", "@json", "1.0.0", "Append values to arrays", syntax="key path value...",
        keys=_INSERT, run=run.append, merge=merges.INSERTS.but(merges.FILTERED, _FILTERS)),
    Row("json.arrinsert", -5, "write denyoom", "@json", "1.0.0", "Insert values into arrays before an index",
        syntax="key path index value...", keys=_INSERT, run=run.insert, merge=merges.INSERTS.at(Order.HOME)),
    Row("json.arrpop", -2, "write", "@json", "1.0.0", "Remove and return an item of arrays",
        syntax="key [path [index]]", keys=(key(1, "RW access delete"),), run=run.pop, merge=merges.POPS),
    Row("json.arrtrim", 5, "write", "@json", "1.0.0", "Keep a range of the items of arrays",
        syntax="key path start stop", keys=_DELETE, run=run.trim, merge=merges.REMOVES_RANGE.at(Order.HOME)),
    Row("json.arrindex", -4, "readonly", "@json", "1.0.0", "Find a value in arrays",
        syntax="key path value [start [stop]]", keys=_READ, run=run.index_of),
    Row("json.arrlen", -2, "readonly", "@json", "1.0.0", "Get the lengths of arrays", syntax="key [path]", keys=_READ,
        run=run.array_length),
    Row("json.objkeys", -2, "readonly", "@json", "1.0.0", "Get the names in objects", syntax="key [path]", keys=_READ,
        run=run.object_keys),
    Row("json.objlen", -2, "readonly", "@json", "1.0.0", "Count the members of objects", syntax="key [path]",
        keys=_READ, run=run.object_length),
    Row("json.debug", -2, "", "", "1.0.0", "Inspect a document"),
    Row("json.debug|memory", -3, "readonly", "@json", "1.0.0", "Estimate the stored size of values in bytes",
        syntax="key [path]", keys=(key(2, "RO"),), run=run.memory),
)  # fmt: skip
