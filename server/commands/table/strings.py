"""Rows of the command table: string commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_count, key_range

FLOAT_INCREMENTS: Final = (
    "Increments from all regions add up. A result beyond the range of 64-bit integers is written as a plain value."
)
WHOLE_STRING: Final = "The last writer wins for the whole string; the conflict journal keeps the loser."
SIZE_LIMIT: Final = "A string may have 64 MiB."
_IF_ABSENT: Final = "It can succeed in two regions at once; then the last writer wins."

ROWS: tuple[Row, ...] = (
    Row("get", 2, "readonly fast serial cacheable", "@string", "1.0.0", "Get the value of a key",
        keys=(key(1, "RO access"),), run=Native("string_commands")),
    Row("mget", -2, "readonly fast cacheable", "@string", "1.0.0", "Get the values of several keys",
        keys=(key_range(1, -1, 1, "RO access"),), run=Native("string_commands"), split="in_order"),
    Row("strlen", 2, "readonly fast serial cacheable", "@string", "2.2.0", "Get the length of a value",
        keys=(key(1, "RO"),), run=Native("string_commands")),
    Row("set", -3, "write denyoom serial overwrites reads_with_get", "@string", "1.0.0", "Set the value of a key",
        keys=(key(1, "RW access update variable_flags"),), run=Native("string_commands"), merge=merges.LAST_WRITER),
    Row("mset", -3, "write denyoom overwrites", "@string", "1.0.1", "Set several keys at once",
        keys=(key_range(1, -1, 2, "OW update"),), run=Native("string_commands"), merge=merges.LAST_WRITER,
        split="all_ok"),
    Row("getdel", 2, "write fast serial", "@string", "6.2.0", "Get a value and delete its key",
        keys=(key(1, "RW access delete"),), run=Native("string_commands"), merge=merges.REMOVES_SEEN),
    Row("delifeq", 3, "write fast serial", "@string", "0.1.0", "Delete a key if it holds a value: DELIFEQ key value",
        keys=(key(1, "RW access delete"),), run=Native("string_commands"), merge=merges.REMOVES_SEEN),
    Row("delex", -2, "write fast serial", "@string", "8.4.0", "Delete a key, optionally by its value or digest",
        keys=(key(1, "RW delete variable_flags"),), run=Native("string_commands"), merge=merges.REMOVES_SEEN),
    Row("digest", 2, "readonly fast serial", "@string", "8.4.0", "Get the XXH3 hash of a value",
        keys=(key(1, "RO access"),), run=Native("string_commands")),
    Row("incr", 2, "write denyoom fast serial", "@string", "1.0.0", "Add one to a counter",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=merges.INCREMENTS_ADD, event="incrby"),
    Row("decr", 2, "write denyoom fast serial", "@string", "1.0.0", "Take one from a counter",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=merges.INCREMENTS_ADD, event="incrby"),
    Row("incrby", 3, "write denyoom fast serial", "@string", "1.0.0", "Add to a counter",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=merges.INCREMENTS_ADD),
    Row("decrby", 3, "write denyoom fast serial", "@string", "1.0.0", "Take from a counter",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=merges.INCREMENTS_ADD, event="incrby"),
    Row("incrbyfloat", 3, "write denyoom fast", "@string", "2.6.0", "Add a float to a counter",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=FLOAT_INCREMENTS),
    Row("setnx", 3, "write denyoom fast quiet_at_zero", "@string", "1.0.0", "Set a key that does not exist",
        keys=(key(1, "OW insert"),), run=Native("string_commands"), merge=_IF_ABSENT, event="set"),
    Row("msetnx", -3, "write denyoom atomic", "@string", "1.0.1", "Set several keys if none of them exists",
        keys=(key_range(1, -1, 2, "OW insert"),), run=Native("string_commands"), merge=_IF_ABSENT),
    Row("msetex", -4, "write denyoom atomic", "@string", "8.4.0", "Set several keys with one TTL or condition",
        keys=(key_count(1, "OW update", step=2),), run=Native("string_commands"), merge=merges.LAST_WRITER),
    Row("setex", 4, "write denyoom", "@string", "2.0.0", "Set a value with a TTL in seconds",
        keys=(key(1, "OW update"),), run=Native("string_commands"), merge=merges.LAST_WRITER),
    Row("psetex", 4, "write denyoom", "@string", "2.6.0", "Set a value with a TTL in milliseconds",
        keys=(key(1, "OW update"),), run=Native("string_commands"), merge=merges.LAST_WRITER),
    Row("getset", 3, "write denyoom fast", "@string", "1.0.0", "Set a value and return the old one",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=merges.LAST_WRITER, event="set"),
    Row("getex", -2, "write fast", "@string", "6.2.0", "Get a value and change its TTL",
        keys=(key(1, "RW access update"),), run=Native("string_commands"), merge=merges.EXPIRY),
    Row("append", 3, "write denyoom fast", "@string", "2.0.0", "Append to a value", keys=(key(1, "RW insert"),),
        run=Native("string_commands"), merge=WHOLE_STRING, differs=SIZE_LIMIT),
    Row("setrange", 4, "write denyoom", "@string", "2.2.0", "Overwrite a part of a value",
        keys=(key(1, "RW update"),), run=Native("string_commands"), merge=WHOLE_STRING, differs=SIZE_LIMIT),
    Row("getrange", 4, "readonly", "@string", "2.4.0", "Get a part of a value", keys=(key(1, "RO access"),),
        run=Native("string_commands")),
    Row("substr", 4, "readonly", "@string", "1.0.0", "Get a part of a value (use GETRANGE)",
        keys=(key(1, "RO access"),), run=Native("string_commands", "run_getrange")),
    Row("lcs", -3, "readonly", "@string", "7.0.0", "Find the longest common subsequence of two values",
        keys=(key_range(1, 2, 1, "RO access"),), run=Native("lcs_command")),
)  # fmt: skip
