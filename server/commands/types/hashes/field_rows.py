"""Rows of the command table: TTLs and float increments of hash fields."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key

_RUN: Final = Native("field_commands")
_READS: Final = (key(1, "RO access"),)
_UPDATES: Final = (key(1, "RW update"),)

ROWS: tuple[Row, ...] = (
    Row("hincrbyfloat", 4, "write denyoom fast", "@hash", "2.6.0", "Add a float to a counter in a hash",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.FLOATS_ADD),
    Row("hexpire", -6, "write denyoom fast atomic", "@hash", "7.4.0", "Set the TTL of fields in seconds",
        keys=_UPDATES, run=_RUN, merge=merges.HEXPIRE),
    Row("hpexpire", -6, "write denyoom fast atomic", "@hash", "7.4.0", "Set the TTL of fields in milliseconds",
        keys=_UPDATES, run=_RUN, merge=merges.HEXPIRE),
    Row("hexpireat", -6, "write denyoom fast atomic", "@hash", "7.4.0",
        "Set the expiry time of fields in Unix seconds", keys=_UPDATES, run=_RUN, merge=merges.HEXPIRE),
    Row("hpexpireat", -6, "write denyoom fast atomic", "@hash", "7.4.0",
        "Set the expiry time of fields in Unix milliseconds", keys=_UPDATES, run=_RUN, merge=merges.HEXPIRE),
    Row("hpersist", -5, "write fast atomic", "@hash", "7.4.0", "Remove the TTL of fields", keys=_UPDATES, run=_RUN,
        merge=merges.HPERSIST),
    Row("hgetex", -5, "write fast atomic", "@hash", "8.0.0", "Get fields and change their TTL",
        keys=(key(1, "RW access update"),), run=_RUN, merge=merges.FIELD_TTL),
    Row("hsetex", -6, "write denyoom fast atomic", "@hash", "8.0.0", "Set fields with a TTL or a condition",
        keys=_UPDATES, run=_RUN, merge=merges.HSETEX, differs="Valkey's NX and XX are accepted too."),
    Row("hgetdel", -5, "write fast atomic", "@hash", "8.0.0", "Get fields and delete them",
        keys=(key(1, "RW access delete"),), run=_RUN, merge=merges.TAKES, event="hdel"),
    Row("httl", -5, "readonly fast", "@hash", "7.4.0", "Get the TTL of fields in seconds", keys=_READS, run=_RUN),
    Row("hpttl", -5, "readonly fast", "@hash", "7.4.0", "Get the TTL of fields in milliseconds", keys=_READS,
        run=_RUN),
    Row("hexpiretime", -5, "readonly fast", "@hash", "7.4.0", "Get the expiry time of fields in Unix seconds",
        keys=_READS, run=_RUN),
    Row("hpexpiretime", -5, "readonly fast", "@hash", "7.4.0", "Get the expiry time of fields in Unix milliseconds",
        keys=_READS, run=_RUN),
)  # fmt: skip
