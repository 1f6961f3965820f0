"""Rows of the command table: hash commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.merges import Order
from everwrite.server.commands.handlers.rows import Native, Row, key
from everwrite.server.commands.types.sets.rows import SAMPLED, SCANNED

_RUN: Final = Native("collection_commands")

GROUP = "hash"
ROWS: tuple[Row, ...] = (
    Row("hget", 3, "readonly fast cacheable", "@hash", "2.0.0", "Get the value of a field", syntax="key field",
        keys=(key(1, "RO access"),), run=_RUN),
    Row("hmget", -3, "readonly fast cacheable", "@hash", "2.0.0", "Get the values of several fields",
        syntax="key field...", keys=(key(1, "RO access"),), run=_RUN),
    Row("hgetall", 2, "readonly cacheable", "@hash", "2.0.0", "Get all fields and values of a hash", syntax="key",
        keys=(key(1, "RO access"),), run=_RUN, differs="Fields come in byte order, not in the order of insertion."),
    Row("hexists", 3, "readonly fast cacheable", "@hash", "2.0.0", "Test for a field of a hash", syntax="key field",
        keys=(key(1, "RO"),), run=_RUN),
    Row("hlen", 2, "readonly fast cacheable", "@hash", "2.0.0", "Count the fields of a hash", syntax="key",
        keys=(key(1, "RO"),), run=_RUN),
    Row("hset", -4, "write denyoom fast", "@hash", "2.0.0", "Set fields of a hash", syntax="key (field value)...",
        keys=(key(1, "RW update"),), run=_RUN, merge=merges.FIELDS),
    Row("hmset", -4, "write denyoom fast", "@hash", "2.0.0", "Set fields of a hash (use HSET)",
        syntax="key (field value)...", keys=(key(1, "RW update"),), run=_RUN, merge=merges.FIELDS, event="hset"),
    Row("hdel", -3, "write fast quiet_at_zero", "@hash", "2.0.0", "Delete fields of a hash", syntax="key field...",
        keys=(key(1, "RW delete"),), run=Native("field_commands"), merge=merges.ADD_WINS.at(Order.CLAIM)),
    Row("hincrby", 4, "write denyoom fast", "@hash", "2.0.0", "Add to a counter in a hash",
        syntax="key field increment", keys=(key(1, "RW access update"),), run=_RUN, merge=merges.INCREMENTS_ADD),
    Row("hsetnx", 4, "write denyoom fast quiet_at_zero", "@hash", "2.0.0", "Set a field if it does not exist",
        syntax="key field value", keys=(key(1, "RW insert"),), run=_RUN, merge=merges.IF_ABSENT, event="hset"),
    Row("hkeys", 2, "readonly", "@hash", "2.0.0", "Get all fields of a hash", syntax="key", keys=(key(1, "RO access"),),
        run=_RUN),
    Row("hvals", 2, "readonly", "@hash", "2.0.0", "Get all values of a hash", syntax="key", keys=(key(1, "RO access"),),
        run=_RUN),
    Row("hstrlen", 3, "readonly fast", "@hash", "3.2.0", "Get the length of a field's value", syntax="key field",
        keys=(key(1, "RO"),), run=_RUN),
    Row("hrandfield", -2, "readonly", "@hash", "6.2.0", "Get random fields", syntax="key [count [WITHVALUES]]",
        keys=(key(1, "RO access"),), run=_RUN, differs=SAMPLED),
    Row("hscan", -3, "readonly", "@hash", "2.8.0", "Iterate over the fields of a hash",
        syntax="key cursor [MATCH pattern] [COUNT count] [NOVALUES]", keys=(key(1, "RO access"),), run=_RUN,
        differs=SCANNED),
)  # fmt: skip
