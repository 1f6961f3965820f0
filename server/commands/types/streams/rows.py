"""Rows of the command table: stream commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.merges import Merge, Order, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key, keys_after

_NATIVE = Native("stream_commands")
_GROUPS = Native("stream_groups")
_DELIVERY = Native("stream_delivery")
_CLAIMS = Native("stream_claims")
_DELETION = Native("stream_deletion")
_INFO = Native("stream_info")
_BLOCKS = "An approximate trim removes blocks of 100 entries, whatever their size and earlier deletions."
_REFERENCES: Final = "[KEEPREF|DELREF|ACKED]"
_TRIM: Final = "(MAXLEN|MINID) [=|~] threshold [LIMIT count]"
_DELETES: Final = merges.REMOVES_SEEN.but(
    "ACKED", Merge(Outcome.RACE, "Each region goes by its own groups, so an entry that all have acknowledged can stay.")
)
_REMOVES_READER: Final = Merge(Outcome.COMMUTES, "A concurrent read or claim keeps the group or consumer.")
_CLAIMS_MERGE: Final = Merge(Outcome.RACE, "Two regions can claim an entry; the newest claim names the owner.")

GROUP = "stream"
ROWS: tuple[Row, ...] = (
    Row("xadd", -5, "write denyoom fast atomic", "@stream", "5.0.0", "Append an entry to a stream",
        syntax=f"key [NOMKSTREAM] {_REFERENCES} [IDMPAUTO producer|IDMP producer message] [{_TRIM}] "
        "(*|id) (field value)...",
        keys=(key(1, "RW update"),), run=_NATIVE,
        merge=Merge(Outcome.ORDERED, "All entries survive, ordered by ID, also two with the same explicit ID.")
        .at(Order.HOME),
        differs="With several regions, the last six digits of a generated sequence number identify the region. "
        + _BLOCKS),
    Row("xlen", 2, "readonly fast", "@stream", "5.0.0", "Count the entries of a stream", syntax="key",
        keys=(key(1, "RO"),), run=_NATIVE),
    Row("xrange", -4, "readonly", "@stream", "5.0.0", "Get the entries in a range of IDs",
        syntax="key first last [COUNT count]", keys=(key(1, "RO access"),), run=_NATIVE),
    Row("xrevrange", -4, "readonly", "@stream", "5.0.0", "Get the entries in a range of IDs, highest first",
        syntax="key last first [COUNT count]", keys=(key(1, "RO access"),), run=_NATIVE),
    Row("xread", -4, "readonly blocking", "@stream", "5.0.0", "Get or wait for the entries after an ID",
        syntax="[COUNT count] [BLOCK milliseconds] (STREAMS key... id...)",
        keys=(keys_after("STREAMS", 1, "RO access", limit=2),), run=_NATIVE,
        differs="A reader that follows IDs can miss an entry that arrives late from another region; a group cannot."),
    Row("xtrim", -4, "write quiet_at_zero", "@stream", "5.0.0", "Remove the oldest entries of a stream",
        syntax=f"key {_TRIM} {_REFERENCES}", keys=(key(1, "RW delete"),), run=_NATIVE, merge=_DELETES,
        differs=_BLOCKS),
    Row("xdel", -3, "write fast", "@stream", "5.0.0", "Remove entries by ID", syntax="key id...",
        keys=(key(1, "RW delete"),), run=_NATIVE, merge=merges.REMOVES_SEEN),
    Row("xdelex", -5, "write fast atomic", "@stream", "8.2.0", "Remove entries by ID, with regard to the groups",
        syntax=f"key {_REFERENCES} (IDS numids id...)", keys=(key(1, "RW delete"),), run=_DELETION, merge=_DELETES,
        event=""),
    Row("xsetid", -3, "write denyoom fast", "@stream", "5.0.0", "Set the last ID and the counters of a stream",
        syntax="key id [ENTRIESADDED count] [MAXDELETEDID id]", keys=(key(1, "RW update"),), run=_NATIVE,
        merge=Merge(Outcome.ORDERED, "The highest last ID wins.").at(Order.HOME)),
    Row("xgroup", -2, "", "", "5.0.0", "Manage consumer groups"),
    Row("xgroup|create", -5, "write denyoom", "@stream", "5.0.0", "Create a consumer group",
        syntax="key group (id|$) [MKSTREAM] [ENTRIESREAD count]", keys=(key(2, "RW insert"),), run=_GROUPS,
        merge=Merge(Outcome.ORDERED, "Groups of the same name become one, at the further position.").at(Order.HOME)),
    Row("xgroup|setid", -5, "write", "@stream", "5.0.0", "Set the position of a consumer group",
        syntax="key group (id|$) [ENTRIESREAD count]", keys=(key(2, "RW update"),), run=_GROUPS,
        merge=Merge(Outcome.ORDERED, "Wins over concurrent reads; of two positions the further one wins.")
        .at(Order.HOME)),
    Row("xgroup|destroy", 4, "write", "@stream", "5.0.0", "Remove a consumer group", syntax="key group",
        keys=(key(2, "RW delete"),), run=_GROUPS, merge=_REMOVES_READER.at(Order.HOME)),
    Row("xgroup|createconsumer", 5, "write denyoom", "@stream", "6.2.0", "Add a consumer to a group",
        syntax="key group consumer", keys=(key(2, "RW insert"),), run=_GROUPS,
        merge=Merge(Outcome.COMMUTES, "Consumers of the same name become one.").at(Order.HOME)),
    Row("xgroup|delconsumer", 5, "write", "@stream", "5.0.0", "Remove a consumer and its pending entries",
        syntax="key group consumer", keys=(key(2, "RW delete"),), run=_GROUPS, merge=_REMOVES_READER.at(Order.HOME)),
    Row("xreadgroup", -7, "write blocking atomic", "@stream", "5.0.0",
        "Deliver or wait for entries of a consumer group",
        syntax="(GROUP group consumer) [COUNT count] [BLOCK milliseconds] [CLAIM milliseconds] [NOACK] "
        "(STREAMS key... id...)",
        keys=(keys_after("STREAMS", 4, "RO access", limit=2),), run=_DELIVERY,
        merge=Merge(Outcome.RACE, "Every entry is delivered, also a late one; two regions can both deliver it."),
        event="",
        differs="A call that finds nothing refreshes the consumer's idle time at most every 50 ms, or every 5 s with "
        "BLOCK or several regions. A key may be named at most 8 times. GROUP must come first if a name after "
        "it is `streams`."),
    Row("xack", -4, "write fast", "@stream", "5.0.0", "Acknowledge pending entries", syntax="key group id...",
        keys=(key(1, "RW update"),), run=_DELIVERY,
        merge=Merge(Outcome.COMMUTES, "Wins over concurrent deliveries and claims."), event=""),
    Row("xackdel", -6, "write fast atomic", "@stream", "8.2.0", "Acknowledge pending entries and remove them",
        syntax=f"key group {_REFERENCES} (IDS numids id...)", keys=(key(1, "RW update delete"),), run=_DELETION,
        merge=_DELETES, event=""),
    Row("xpending", -3, "readonly", "@stream", "5.0.0", "List the pending entries of a consumer group",
        syntax="key group [[IDLE milliseconds] first last count [consumer]]", keys=(key(1, "RO access"),), run=_CLAIMS),
    Row("xclaim", -6, "write fast atomic", "@stream", "5.0.0", "Give pending entries to another consumer",
        syntax="key group consumer milliseconds id... [IDLE milliseconds] [TIME unix-milliseconds] "
        "[RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]", keys=(key(1, "RW update"),), run=_CLAIMS,
        merge=_CLAIMS_MERGE, event="",
        differs="An ID may be named at most 8 times."),
    Row("xautoclaim", -6, "write fast atomic", "@stream", "6.2.0", "Give idle pending entries to another consumer",
        syntax="key group consumer milliseconds first [COUNT count] [JUSTID]", keys=(key(1, "RW delete"),), run=_CLAIMS,
        merge=_CLAIMS_MERGE, event=""),
    Row("xnack", -7, "write fast atomic", "@stream", "8.8.0", "Release pending entries for others to claim",
        syntax="key group (SILENT|FAIL|FATAL) (IDS numids id...) [RETRYCOUNT count] [FORCE]",
        keys=(key(1, "RW update"),), run=_CLAIMS,
        merge=Merge(Outcome.ORDERED, "The newest release or claim names the owner, and the highest count stays."),
        event="",
        differs="XREADGROUP CLAIM takes released entries by ID, not in the order of their release."),
    Row("xinfo", -2, "", "", "5.0.0", "Inspect streams"),
    Row("xinfo|stream", -3, "readonly", "@stream", "5.0.0", "Describe a stream", syntax="key [FULL [COUNT count]]",
        keys=(key(2, "RO access"),), run=_INFO,
        differs="There is no radix tree: its two fields are derived from the length."),
    Row("xinfo|groups", 3, "readonly", "@stream", "5.0.0", "List the consumer groups of a stream", syntax="key",
        keys=(key(2, "RO access"),), run=_INFO),
    Row("xinfo|consumers", 4, "readonly", "@stream", "5.0.0", "List the consumers of a group", syntax="key group",
        keys=(key(2, "RO access"),), run=_INFO),
)  # fmt: skip
