"""Rows of the command table: TTLs and float increments of hash fields."""

import time
from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.events import EXPIRY_OPTIONS, Event, Executed
from everwrite.server.commands.handlers.rows import TTL_OPTIONS, Native, Row, key
from everwrite.server.commands.resp.arguments import word
from everwrite.server.commands.resp.resp import reply_elements

_RUN: Final = Native("field_commands")
_READS: Final = (key(1, "RO access"),)
_UPDATES: Final = (key(1, "RW update"),)


def _expire_fields_events(command: Executed) -> list[Event]:
    results = reply_elements(command.reply)
    return [
        ("h", name, command.keys[0]) for name, code in (("hexpire", 1), ("hdel", 2)) if b":%d\r\n" % code in results
    ]


def _change_fields_events(command: Executed) -> list[Event]:
    """HSETEX and HGETEX, whose options may also follow the fields."""
    words, sets = command.words, command.name == "hsetex"
    names, at = ["hset"] if sets else [], 2
    while at < len(words):
        option = word(words[at])
        if option == "fields":
            at += 1 + int(words[at + 1]) * (2 if sets else 1)
        elif option == "persist":
            names.append("hpersist")
        elif option in EXPIRY_OPTIONS:
            at += 1
            now = time.time() * (1000 if option == "pxat" else 1) if option.endswith("at") else 0
            names.append("hexpire" if int(words[at]) > now else "hdel")
        at += 1
    return [("h", name, command.keys[0]) for name in names]


GROUP = "hash"
ROWS: tuple[Row, ...] = (
    Row("hincrbyfloat", 4, "write denyoom fast", "@hash", "2.6.0", "Add a float to a counter in a hash",
        syntax="key field amount", keys=(key(1, "RW access update"),), run=_RUN, merge=merges.FLOATS_ADD),
    Row("hexpire", -6, "write denyoom fast atomic", "@hash", "7.4.0", "Set the TTL of fields in seconds",
        syntax="key seconds [NX|XX|GT|LT] (FIELDS numfields field...)", keys=_UPDATES, run=_RUN,
        merge=merges.EXPIRES, event=_expire_fields_events),
    Row("hpexpire", -6, "write denyoom fast atomic", "@hash", "7.4.0", "Set the TTL of fields in milliseconds",
        syntax="key milliseconds [NX|XX|GT|LT] (FIELDS numfields field...)", keys=_UPDATES, run=_RUN,
        merge=merges.EXPIRES, event=_expire_fields_events),
    Row("hexpireat", -6, "write denyoom fast atomic", "@hash", "7.4.0", "Set the expiry time of fields in Unix seconds",
        syntax="key unix-seconds [NX|XX|GT|LT] (FIELDS numfields field...)", keys=_UPDATES, run=_RUN,
        merge=merges.EXPIRES, event=_expire_fields_events),
    Row("hpexpireat", -6, "write denyoom fast atomic", "@hash", "7.4.0",
        "Set the expiry time of fields in Unix milliseconds",
        syntax="key unix-milliseconds [NX|XX|GT|LT] (FIELDS numfields field...)", keys=_UPDATES, run=_RUN,
        merge=merges.EXPIRES, event=_expire_fields_events),
    Row("hpersist", -5, "write fast atomic", "@hash", "7.4.0", "Remove the TTL of fields",
        syntax="key (FIELDS numfields field...)", keys=_UPDATES, run=_RUN,
        merge=merges.LONGEST_TTL),
    Row("hgetex", -5, "write fast atomic", "@hash", "8.0.0", "Get fields and change their TTL",
        syntax=f"key [{TTL_OPTIONS}|PERSIST] (FIELDS numfields field...)", keys=(key(1, "RW access update"),), run=_RUN,
        merge=merges.LONGEST_TTL, event=_change_fields_events),
    Row("hsetex", -6, "write denyoom fast atomic", "@hash", "8.0.0", "Set fields with a TTL or a condition",
        syntax=f"key [NX|XX] [FNX|FXX] [{TTL_OPTIONS}|KEEPTTL] (FIELDS numfields (field value)...)", keys=_UPDATES,
        run=_RUN, merge=merges.FIELDS.but("NX FNX", merges.IF_ABSENT).but("XX FXX", merges.IF_PRESENT),
        event=_change_fields_events, differs="Valkey's NX and XX are accepted too."),
    Row("hgetdel", -5, "write fast atomic", "@hash", "8.0.0", "Get fields and delete them",
        syntax="key (FIELDS numfields field...)", keys=(key(1, "RW access delete"),), run=_RUN, merge=merges.TAKES,
        event="hdel"),
    Row("httl", -5, "readonly fast", "@hash", "7.4.0", "Get the TTL of fields in seconds",
        syntax="key (FIELDS numfields field...)", keys=_READS, run=_RUN),
    Row("hpttl", -5, "readonly fast", "@hash", "7.4.0", "Get the TTL of fields in milliseconds",
        syntax="key (FIELDS numfields field...)", keys=_READS, run=_RUN),
    Row("hexpiretime", -5, "readonly fast", "@hash", "7.4.0", "Get the expiry time of fields in Unix seconds",
        syntax="key (FIELDS numfields field...)", keys=_READS, run=_RUN),
    Row("hpexpiretime", -5, "readonly fast", "@hash", "7.4.0", "Get the expiry time of fields in Unix milliseconds",
        syntax="key (FIELDS numfields field...)", keys=_READS, run=_RUN),
)  # fmt: skip
