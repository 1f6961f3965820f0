"""Rows of the command table: set commands."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_count, key_range

SAMPLED = (
    "Above 65,536 elements, consecutive draws come from a moving window of that many. "
    "A negative count is at least -4,194,304."
)
SCANNED = "A cursor is state on the node that issued it; after a leader change the scan starts over."

_SOURCES = (key_range(1, -1, 1, "RO access"),)
_TARGET_AND_SOURCES = (key(1, "OW update"), key_range(2, -1, 1, "RO access"))

ROWS: tuple[Row, ...] = (
    Row("smembers", 2, "readonly cacheable", "@set", "1.0.0", "Get all members of a set", keys=(key(1, "RO access"),),
        run=Native("collection_commands")),
    Row("sismember", 3, "readonly fast cacheable", "@set", "1.0.0", "Test for a member of a set", keys=(key(1, "RO"),),
        run=Native("collection_commands")),
    Row("scard", 2, "readonly fast cacheable", "@set", "1.0.0", "Count the members of a set", keys=(key(1, "RO"),),
        run=Native("collection_commands")),
    Row("sadd", -3, "write denyoom fast quiet_at_zero", "@set", "1.0.0", "Add members to a set",
        keys=(key(1, "RW insert"),), run=Native("collection_commands"), merge=merges.ADD_WINS),
    Row("srem", -3, "write fast quiet_at_zero", "@set", "1.0.0", "Remove members from a set",
        keys=(key(1, "RW delete"),), run=Native("collection_commands"), merge=merges.ADD_WINS),
    Row("smismember", -3, "readonly fast", "@set", "6.2.0", "Test for several members of a set",
        keys=(key(1, "RO access"),), run=Native("collection_commands")),
    Row("smove", 4, "write fast atomic", "@set", "1.0.0", "Move a member from one set to another",
        keys=(key(1, "RW access delete"), key(2, "RW insert")), run=Native("collection_commands"),
        merge=merges.MOVES_ELEMENT),
    Row("spop", -2, "write fast", "@set", "1.0.0", "Remove and return random members",
        keys=(key(1, "RW access delete"),), run=Native("collection_commands"),
        merge=merges.POPS,
        differs="Above 65,536 members, consecutive draws come from a moving window of that many."),
    Row("srandmember", -2, "readonly", "@set", "1.0.0", "Get random members", keys=(key(1, "RO access"),),
        run=Native("collection_commands"), differs=SAMPLED),
    Row("sscan", -3, "readonly", "@set", "2.8.0", "Iterate over the members of a set", keys=(key(1, "RO access"),),
        run=Native("collection_commands"), differs=SCANNED),
    Row("sinter", -2, "readonly", "@set", "1.0.0", "Get the intersection of sets", keys=_SOURCES,
        run=Native("set_algebra")),
    Row("sunion", -2, "readonly", "@set", "1.0.0", "Get the union of sets", keys=_SOURCES, run=Native("set_algebra")),
    Row("sdiff", -2, "readonly", "@set", "1.0.0", "Get the members of a set that are in none of the others",
        keys=_SOURCES, run=Native("set_algebra")),
    Row("sintercard", -3, "readonly", "@set", "7.0.0", "Count the members of an intersection",
        keys=(key_count(1, "RO access"),), run=Native("set_algebra")),
    Row("sinterstore", -3, "write denyoom atomic", "@set", "1.0.0", "Store the intersection of sets",
        keys=_TARGET_AND_SOURCES, run=Native("set_algebra"), merge=merges.REPLACES),
    Row("sunionstore", -3, "write denyoom atomic", "@set", "1.0.0", "Store the union of sets",
        keys=_TARGET_AND_SOURCES, run=Native("set_algebra"), merge=merges.REPLACES),
    Row("sdiffstore", -3, "write denyoom atomic", "@set", "1.0.0", "Store the difference of sets",
        keys=_TARGET_AND_SOURCES, run=Native("set_algebra"), merge=merges.REPLACES),
)  # fmt: skip
