"""Rows of the command table: stream commands."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, keys_after

_NATIVE = Native("stream_commands")
_GROUPS = Native("stream_groups")
_DELIVERY = Native("stream_delivery")
_CLAIMS = Native("stream_claims")
_DELETION = Native("stream_deletion")
_INFO = Native("stream_info")
_BLOCKS = "An approximate trim removes blocks of 100 entries, whatever their size and earlier deletions."

ROWS: tuple[Row, ...] = (
    Row("xadd", -5, "write denyoom fast atomic", "@stream", "5.0.0", "Append an entry to a stream",
        keys=(key(1, "RW update"),), run=_NATIVE,
        merge=merges.XADD,
        differs="With several regions, the last six digits of a generated sequence number identify the region. "
                + _BLOCKS),
    Row("xlen", 2, "readonly fast", "@stream", "5.0.0", "Count the entries of a stream",
        keys=(key(1, "RO"),), run=_NATIVE),
    Row("xrange", -4, "readonly", "@stream", "5.0.0", "Get the entries in a range of IDs",
        keys=(key(1, "RO access"),), run=_NATIVE),
    Row("xrevrange", -4, "readonly", "@stream", "5.0.0", "Get the entries in a range of IDs, highest first",
        keys=(key(1, "RO access"),), run=_NATIVE),
    Row("xread", -4, "readonly blocking", "@stream", "5.0.0", "Get or wait for the entries after an ID",
        keys=(keys_after("STREAMS", 1, "RO access", limit=2),), run=_NATIVE,
        differs="A reader that follows IDs can miss an entry that arrives late from another region; a group cannot."),
    Row("xtrim", -4, "write quiet_at_zero", "@stream", "5.0.0", "Remove the oldest entries of a stream",
        keys=(key(1, "RW delete"),), run=_NATIVE,
        merge=merges.REMOVES_SEEN, differs=_BLOCKS),
    Row("xdel", -3, "write fast", "@stream", "5.0.0", "Remove entries by ID",
        keys=(key(1, "RW delete"),), run=_NATIVE, merge=merges.REMOVES_SEEN),
    Row("xdelex", -5, "write fast atomic", "@stream", "8.2.0", "Remove entries by ID, with regard to the groups",
        keys=(key(1, "RW delete"),), run=_DELETION, merge=merges.XDELEX, event=""),
    Row("xsetid", -3, "write denyoom fast", "@stream", "5.0.0", "Set the last ID and the counters of a stream",
        keys=(key(1, "RW update"),), run=_NATIVE, merge=merges.XSETID),
    Row("xgroup", -2, "", "", "5.0.0", "Manage consumer groups"),
    Row("xgroup|create", -5, "write denyoom", "@stream", "5.0.0", "Create a consumer group",
        keys=(key(2, "RW insert"),), run=_GROUPS,
        merge=merges.NEW_GROUP),
    Row("xgroup|setid", -5, "write", "@stream", "5.0.0", "Set the position of a consumer group",
        keys=(key(2, "RW update"),), run=_GROUPS,
        merge=merges.GROUP_POSITION),
    Row("xgroup|destroy", 4, "write", "@stream", "5.0.0", "Remove a consumer group",
        keys=(key(2, "RW delete"),), run=_GROUPS,
        merge=merges.REMOVES_READER),
    Row("xgroup|createconsumer", 5, "write denyoom", "@stream", "6.2.0", "Add a consumer to a group",
        keys=(key(2, "RW insert"),), run=_GROUPS, merge=merges.NEW_CONSUMER),
    Row("xgroup|delconsumer", 5, "write", "@stream", "5.0.0", "Remove a consumer and its pending entries",
        keys=(key(2, "RW delete"),), run=_GROUPS,
        merge=merges.REMOVES_READER),
    Row("xreadgroup", -7, "write blocking atomic", "@stream", "5.0.0",
        "Deliver or wait for entries of a consumer group", keys=(keys_after("STREAMS", 4, "RO access", limit=2),),
        run=_DELIVERY, merge=merges.DELIVERS,
        differs="A call that finds nothing refreshes the consumer's idle time at most every 50 ms, or every 5 s with "
                "BLOCK or several regions. A key may be named at most 8 times. GROUP must come first if a name after "
                "it is `streams`.", event=""),
    Row("xack", -4, "write fast", "@stream", "5.0.0", "Acknowledge pending entries", keys=(key(1, "RW update"),),
        run=_DELIVERY, merge=merges.XACK, event=""),
    Row("xackdel", -6, "write fast atomic", "@stream", "8.2.0", "Acknowledge pending entries and remove them",
        keys=(key(1, "RW update delete"),), run=_DELETION, merge=merges.XDELEX, event=""),
    Row("xpending", -3, "readonly", "@stream", "5.0.0", "List the pending entries of a consumer group",
        keys=(key(1, "RO access"),), run=_CLAIMS),
    Row("xclaim", -6, "write fast atomic", "@stream", "5.0.0", "Give pending entries to another consumer",
        keys=(key(1, "RW update"),), run=_CLAIMS, merge=merges.CLAIMS, differs="An ID may be named at most 8 times.",
        event=""),
    Row("xautoclaim", -6, "write fast atomic", "@stream", "6.2.0", "Give idle pending entries to another consumer",
        keys=(key(1, "RW delete"),), run=_CLAIMS, merge=merges.CLAIMS, event=""),
    Row("xnack", -7, "write fast atomic", "@stream", "8.8.0", "Release pending entries for others to claim",
        keys=(key(1, "RW update"),), run=_CLAIMS, merge=merges.XNACK,
        differs="XREADGROUP CLAIM takes released entries by ID, not in the order of their release.", event=""),
    Row("xinfo", -2, "", "", "5.0.0", "Inspect streams"),
    Row("xinfo|stream", -3, "readonly", "@stream", "5.0.0", "Describe a stream",
        keys=(key(2, "RO access"),), run=_INFO,
        differs="There is no radix tree: its two fields are derived from the length."),
    Row("xinfo|groups", 3, "readonly", "@stream", "5.0.0", "List the consumer groups of a stream",
        keys=(key(2, "RO access"),), run=_INFO),
    Row("xinfo|consumers", 4, "readonly", "@stream", "5.0.0", "List the consumers of a group",
        keys=(key(2, "RO access"),), run=_INFO),
)  # fmt: skip
