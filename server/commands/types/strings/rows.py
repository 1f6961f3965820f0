"""Rows of the command table: string commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.events import EXPIRY_OPTIONS, Event, Executed, deletion_events, expiry_events
from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import TTL_OPTIONS, Native, Row, key, key_count, key_range
from everwrite.server.commands.resp.arguments import word

SIZE_LIMIT: Final = "A string may have 64 MiB."
_RUN: Final = Native("string_commands")
_IF: Final = "IFEQ value|IFNE value|IFDEQ digest|IFDNE digest"
_COMPARISONS: Final = "IFEQ IFNE IFDEQ IFDNE"
_MSETEX: Final = merges.LAST_WRITER.but("NX", merges.IF_ABSENT).but("XX", merges.IF_PRESENT)
_INCREX: Final = merges.INCREMENTS_ADD.but(
    "LBOUND UBOUND", Merge(Outcome.RACE, "Increments add up, and each region checks the bounds against its own sum.")
)


def _set_events(command: Executed) -> list[Event]:
    options = [word(each) for each in command.words[3:] if len(each) <= 4]
    expires = command.name != "set" or not EXPIRY_OPTIONS.isdisjoint(options)
    return [("$", "set", command.keys[0]), *([("g", "expire", command.keys[0])] if expires else [])]


def _set_many_events(command: Executed) -> list[Event]:
    options = command.words[2 + 2 * len(command.keys) :] if command.name == "msetex" else ()
    expiry = [] if EXPIRY_OPTIONS.isdisjoint(map(word, options)) else [("g", "expire")]
    return [(kind, name, state) for state in command.keys for kind, name in (*expiry, ("$", "set"))]


def _increment_events(command: Executed) -> list[Event]:
    """INCREX. Its handler announces a change of the TTL, which the reply does not show."""
    state = command.keys[0]
    if not state[2]:
        return deletion_events(command)
    return [("$", "incrbyfloat" if command.has("byfloat", 2) else "incrby", state)]


GROUP = "string"
ROWS: tuple[Row, ...] = (
    Row("get", 2, "readonly fast serial cacheable", "@string", "1.0.0", "Get the value of a key", syntax="key",
        keys=(key(1, "RO access"),), run=_RUN),
    Row("mget", -2, "readonly fast cacheable", "@string", "1.0.0", "Get the values of several keys", syntax="key...",
        keys=(key_range(1, -1, 1, "RO access"),), run=_RUN, split="in_order"),
    Row("strlen", 2, "readonly fast serial cacheable", "@string", "2.2.0", "Get the length of a value", syntax="key",
        keys=(key(1, "RO"),), run=_RUN),
    Row("set", -3, "write denyoom serial overwrites reads_with_get", "@string", "1.0.0", "Set the value of a key",
        syntax=f"key value [NX|XX|{_IF}] [GET] [{TTL_OPTIONS}|KEEPTTL]",
        keys=(key(1, "RW access update variable_flags"),), run=_RUN,
        merge=_MSETEX.but("GET", merges.TAKES).but(_COMPARISONS, merges.IF_MATCHING), event=_set_events),
    Row("mset", -3, "write denyoom overwrites", "@string", "1.0.1", "Set several keys at once", syntax="(key value)...",
        keys=(key_range(1, -1, 2, "OW update"),), run=_RUN, split="all_ok", merge=merges.LAST_WRITER,
        event=_set_many_events),
    Row("getdel", 2, "write fast serial", "@string", "6.2.0", "Get a value and delete its key", syntax="key",
        keys=(key(1, "RW access delete"),), run=_RUN, merge=merges.TAKES, event=deletion_events),
    Row("delifeq", 3, "write fast serial", "@string", "0.1.0", "Delete a key if it holds a value: DELIFEQ key value",
        syntax="key value", keys=(key(1, "RW access delete"),), run=_RUN, merge=merges.IF_MATCHING),
    Row("delex", -2, "write fast serial", "@string", "8.4.0", "Delete a key, optionally by its value or digest",
        syntax=f"key [{_IF}]", keys=(key(1, "RW delete variable_flags"),), run=_RUN,
        merge=merges.DELETES.but(_COMPARISONS, merges.IF_MATCHING), event=deletion_events),
    Row("digest", 2, "readonly fast serial", "@string", "8.4.0", "Get the XXH3 hash of a value", syntax="key",
        keys=(key(1, "RO access"),), run=_RUN),
    Row("incr", 2, "write denyoom fast serial", "@string", "1.0.0", "Add one to a counter", syntax="key",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.INCREMENTS_ADD, event="incrby"),
    Row("decr", 2, "write denyoom fast serial", "@string", "1.0.0", "Take one from a counter", syntax="key",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.INCREMENTS_ADD, event="incrby"),
    Row("incrby", 3, "write denyoom fast serial", "@string", "1.0.0", "Add to a counter", syntax="key increment",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.INCREMENTS_ADD),
    Row("decrby", 3, "write denyoom fast serial", "@string", "1.0.0", "Take from a counter", syntax="key decrement",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.INCREMENTS_ADD, event="incrby"),
    Row("incrbyfloat", 3, "write denyoom fast", "@string", "2.6.0", "Add a float to a counter", syntax="key amount",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.FLOATS_ADD),
    Row("increx", -2, "write denyoom fast atomic", "@string", "8.8.0", "Add to a counter, with bounds and a TTL",
        syntax="key [BYINT increment|BYFLOAT amount] [LBOUND min] [UBOUND max] [SATURATE] "
        f"[{TTL_OPTIONS}|PERSIST] [ENX]",
        keys=(key(1, "RW access update"),), run=Native("increx_command"), merge=_INCREX, event=_increment_events),
    Row("setnx", 3, "write denyoom fast quiet_at_zero", "@string", "1.0.0", "Set a key that does not exist",
        syntax="key value", keys=(key(1, "OW insert"),), run=_RUN, merge=merges.IF_ABSENT, event="set"),
    Row("msetnx", -3, "write denyoom atomic", "@string", "1.0.1", "Set several keys if none of them exists",
        syntax="(key value)...", keys=(key_range(1, -1, 2, "OW insert"),), run=_RUN, merge=merges.IF_ABSENT,
        event=_set_many_events),
    Row("msetex", -4, "write denyoom atomic", "@string", "8.4.0", "Set several keys with one TTL or condition",
        syntax=f"numkeys (key value)... [NX|XX] [{TTL_OPTIONS}|KEEPTTL]", keys=(key_count(1, "OW update", step=2),),
        run=_RUN, merge=_MSETEX, event=_set_many_events),
    Row("setex", 4, "write denyoom", "@string", "2.0.0", "Set a value with a TTL in seconds",
        syntax="key seconds value", keys=(key(1, "OW update"),), run=_RUN, merge=merges.LAST_WRITER, event=_set_events),
    Row("psetex", 4, "write denyoom", "@string", "2.6.0", "Set a value with a TTL in milliseconds",
        syntax="key milliseconds value", keys=(key(1, "OW update"),), run=_RUN, merge=merges.LAST_WRITER,
        event=_set_events),
    Row("getset", 3, "write denyoom fast", "@string", "1.0.0", "Set a value and return the old one", syntax="key value",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.TAKES, event="set"),
    Row("getex", -2, "write fast", "@string", "6.2.0", "Get a value and change its TTL",
        syntax=f"key [{TTL_OPTIONS}|PERSIST]", keys=(key(1, "RW access update"),), run=_RUN, merge=merges.LONGEST_TTL,
        event=expiry_events),
    Row("append", 3, "write denyoom fast", "@string", "2.0.0", "Append to a value", syntax="key value",
        keys=(key(1, "RW insert"),), run=_RUN, merge=merges.REWRITES, differs=SIZE_LIMIT),
    Row("setrange", 4, "write denyoom", "@string", "2.2.0", "Overwrite a part of a value", syntax="key offset value",
        keys=(key(1, "RW update"),), run=_RUN,
        merge=Merge(Outcome.ORDERED, "Up to 1 KiB, the last writer wins for each byte; beyond, for the string."),
        differs=SIZE_LIMIT),
    Row("getrange", 4, "readonly", "@string", "2.4.0", "Get a part of a value", syntax="key start stop",
        keys=(key(1, "RO access"),), run=_RUN),
    Row("substr", 4, "readonly", "@string", "1.0.0", "Get a part of a value (use GETRANGE)", syntax="key start stop",
        keys=(key(1, "RO access"),), run=Native("string_commands", "run_getrange")),
    Row("lcs", -3, "readonly", "@string", "7.0.0", "Find the longest common subsequence of two values",
        syntax="key other-key [LEN] [IDX] [MINMATCHLEN count] [WITHMATCHLEN]", keys=(key_range(1, 2, 1, "RO access"),),
        run=Native("lcs_command")),
)  # fmt: skip
