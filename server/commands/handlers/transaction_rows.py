"""Rows of the command table: transaction commands. routing/transactions.pyx answers those without a handler."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key_range

_QUEUEING = "noscript loading stale fast allow_busy"

ROWS: tuple[Row, ...] = (
    Row("multi", 1, _QUEUEING, "@transaction", "1.2.0", "Begin a transaction"),
    Row("exec", 1, "noscript loading stale skip_slowlog", "@transaction", "1.2.0", "Run the queued commands",
        differs="Commands about the connection or the node, such as CLIENT and INFO, run after the others."),
    Row("discard", 1, _QUEUEING, "@transaction", "2.0.0", "Drop the commands queued since MULTI"),
    Row("watch", -2, _QUEUEING, "@transaction", "2.2.0", "Make the next EXEC fail if any of these keys changes",
        syntax="key...", keys=(key_range(1, -1, 1, "RO"),),
        differs="Sees a write of another region once it has arrived."),
    Row("unwatch", 1, _QUEUEING, "@transaction", "2.2.0", "Forget the watched keys"),
    Row("ew.exec", -4, "write denyoom noscript no_multi routed internal stored_keys", "@transaction", "0.2.0",
        "Internal: EXEC as it is sent to the leader", keys=(key_range(4, -1, 1, "RW access update"),),
        run=Native("group_commands", "run_exec"), sent_as="exec", commands_at=2, merge=merges.AS_ENCLOSED),
    Row("ew.exec_ro", -4, "readonly noscript no_multi routed internal stored_keys", "@transaction", "0.2.0",
        "Internal: EXEC of a transaction without writes, as it is sent to the leader",
        keys=(key_range(4, -1, 1, "RO access"),), run=Native("group_commands", "run_exec"), sent_as="exec",
        commands_at=2),
    Row("ew.versions", -3, "readonly noscript no_multi fast internal stored_keys", "@transaction", "0.2.0",
        "Internal: WATCH as it is sent to the leader", keys=(key_range(2, -1, 1, "RO"),),
        run=Native("group_commands", "run_versions"), sent_as="watch"),
)  # fmt: skip
