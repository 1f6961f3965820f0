"""Rows of the command table: commands on keys of any type."""

from itertools import pairwise
from typing import Final

from everwrite.crdt.database_keys import database_prefix
from everwrite.server.commands.handlers import dumping, key_handlers, merges, sorting
from everwrite.server.commands.handlers.events import (
    Event,
    Executed,
    deletion_events,
    expiry_events,
    split_database,
)
from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key, key_after, key_range
from everwrite.server.commands.resp.arguments import word

_SCAN = Native("scan_commands")
_FLUSHES = Native("flush_commands")
_RENAME = Native("rename_commands")
_COPIES_VALUE = "Takes time in proportion to the value, which may have about 144 MiB."
_FLUSH = "ASYNC replies when the keys are gone, like SYNC. Not atomic above 10,000 keys or in a sharded region."
_PATTERNS = "In a sharded region, the keys that BY and GET name need the hash tag of the sorted key."
_RUN: Final = Native("key_commands")
_SORT: Final = "key [BY pattern] [LIMIT offset count] [GET pattern]... [ASC|DESC] [ALPHA]"
_CREATES: Final = merges.IF_ABSENT.but("REPLACE", merges.REPLACES)
_MOVES_KEY: Final = Merge(Outcome.RACE, "Deletes the source and replaces the target; two regions can both do so.")


def _rename_events(command: Executed) -> list[Event]:
    verb = "rename" if command.name.startswith("rename") else "move"
    source, target = command.keys[0], command.keys[-1]
    if len(command.keys) == 1:
        target = database_prefix(int(command.words[2])) + split_database(source[0])[1], False, True
    return [("n", "new", target), ("g", f"{verb}_from", source), ("g", f"{verb}_to", target)]


def _copy_events(command: Executed) -> list[Event]:
    target = command.keys[1][0]
    # Inside a transaction or script the target's key does not show its database.
    for option, value in pairwise(command.words[3:]):
        if word(option) == "db":
            target = database_prefix(int(value)) + split_database(target)[1]
    return [("g", "copy_to", (target, False, True))]


def _restore_events(command: Executed) -> list[Event]:
    return [("g", "restore", command.keys[0])] if command.keys[0][2] else deletion_events(command)


ROWS: tuple[Row, ...] = (
    Row("exists", -2, "readonly fast serial cacheable no_touch", "@keyspace", "1.0.0", "Count the keys that exist",
        syntax="key...", keys=(key_range(1, -1, 1, "RO"),), run=_RUN, split="sum"),
    Row("type", 2, "readonly fast serial cacheable no_touch", "@keyspace", "1.0.0", "Get the type of a key",
        syntax="key", keys=(key(1, "RO"),), run=_RUN),
    Row("ttl", 2, "readonly fast serial no_touch", "@keyspace", "1.0.0", "Get the time to live in seconds",
        syntax="key", keys=(key(1, "RO access"),), run=_RUN),
    Row("pttl", 2, "readonly fast serial no_touch", "@keyspace", "2.6.0", "Get the time to live in ms", syntax="key",
        keys=(key(1, "RO access"),), run=_RUN),
    Row("expiretime", 2, "readonly fast serial no_touch", "@keyspace", "7.0.0",
        "Get the expiry as Unix time in seconds", syntax="key", keys=(key(1, "RO access"),), run=_RUN),
    Row("pexpiretime", 2, "readonly fast serial no_touch", "@keyspace", "7.0.0", "Get the expiry as Unix time in ms",
        syntax="key", keys=(key(1, "RO access"),), run=_RUN),
    Row("del", -2, "write serial", "@keyspace", "1.0.0", "Delete keys", syntax="key...",
        keys=(key_range(1, -1, 1, "RM delete"),), run=_RUN, split="sum", merge=merges.DELETES, event=deletion_events),
    Row("expire", -3, "write fast serial", "@keyspace", "1.0.0", "Let a key expire in seconds",
        syntax="key seconds [NX|XX|GT|LT]", keys=(key(1, "RW update"),), run=_RUN, merge=merges.EXPIRES,
        event=expiry_events),
    Row("pexpire", -3, "write fast serial", "@keyspace", "2.6.0", "Let a key expire in ms",
        syntax="key milliseconds [NX|XX|GT|LT]", keys=(key(1, "RW update"),), run=_RUN, merge=merges.EXPIRES,
        event=expiry_events),
    Row("expireat", -3, "write fast serial", "@keyspace", "1.2.0", "Let a key expire at a Unix time in seconds",
        syntax="key unix-seconds [NX|XX|GT|LT]", keys=(key(1, "RW update"),), run=_RUN, merge=merges.EXPIRES,
        event=expiry_events),
    Row("pexpireat", -3, "write fast serial", "@keyspace", "2.6.0", "Let a key expire at a Unix time in ms",
        syntax="key unix-milliseconds [NX|XX|GT|LT]", keys=(key(1, "RW update"),), run=_RUN, merge=merges.EXPIRES,
        event=expiry_events),
    Row("persist", 2, "write fast serial quiet_at_zero", "@keyspace", "2.2.0", "Take the expiry off a key",
        syntax="key", keys=(key(1, "RW update"),), run=_RUN, merge=merges.LONGEST_TTL),
    Row("unlink", -2, "write fast", "@keyspace", "4.0.0", "Delete keys", syntax="key...",
        keys=(key_range(1, -1, 1, "RM delete"),), run=Native("key_commands", "run_del"), split="sum",
        merge=merges.DELETES, event=deletion_events),
    Row("touch", -2, "readonly fast", "@keyspace", "3.2.1", "Count the keys that exist, and mark them as used",
        syntax="key...", keys=(key_range(1, -1, 1, "RO"),), run=Native("key_commands", "run_exists"), split="sum"),
    Row("dbsize", 1, "readonly fast listing", "@keyspace", "1.0.0", "Count the keys of the database",
        run=Native("key_listing")),
    Row("scan", -2, "readonly listing", "@keyspace", "2.8.0", "Iterate over the keys of the database",
        syntax="cursor [MATCH pattern] [COUNT count] [TYPE type]", run=_SCAN,
        differs="A cursor works at any node while the one that returned it runs. "
        "A pattern has at most 1024 bytes from its first `*` on."),
    Row("keys", 2, "readonly routed sweeps", "@keyspace @dangerous", "1.0.0", "List the keys that match a pattern",
        syntax="pattern", run=_SCAN, differs="Not a snapshot above 10,000 keys or in a sharded region."),
    Row("randomkey", 1, "readonly listing", "@keyspace", "1.0.0", "Get a random key", run=Native("random_key"),
        differs="Uniform only up to 64 keys; beyond that, keys with rare prefixes are more likely."),
    Row("flushdb", -1, "write routed sweeps atomic flush audit", "@keyspace @dangerous", "1.0.0",
        "Delete all keys of the database", syntax="[ASYNC|SYNC]", run=_FLUSHES, merge=merges.REMOVES_SEEN, event="",
        differs=_FLUSH),
    Row("flushall", -1, "write routed sweeps all_databases atomic flush audit", "@keyspace @dangerous", "1.0.0",
        "Delete all keys of all databases", syntax="[ASYNC|SYNC]", run=_FLUSHES, merge=merges.REMOVES_SEEN, event="",
        differs=_FLUSH),
    Row("swapdb", 3, "write routed fast names_databases", "@keyspace @dangerous", "4.0.0",
        "Swap the keys of two databases", syntax="index other-index", run=key_handlers.swapdb,
        merge=Merge(Outcome.RACE, "As a MOVE of each key: concurrent writes stay in the database that took them."),
        differs="Refused if the two databases have more than 10,000 keys, and in a sharded region."),
    Row("rename", 3, "write atomic", "@keyspace", "1.0.0", "Rename a key", syntax="source destination",
        keys=(key(1, "RW access delete"), key(2, "OW update")), run=_RENAME, merge=_MOVES_KEY, event=_rename_events,
        differs=_COPIES_VALUE),
    Row("renamenx", 3, "write fast atomic", "@keyspace", "1.0.0", "Rename a key unless the new name exists",
        syntax="source destination", keys=(key(1, "RW access delete"), key(2, "OW insert")), run=_RENAME,
        merge=_MOVES_KEY, event=_rename_events,
        differs=_COPIES_VALUE),
    Row("copy", -3, "write denyoom atomic names_databases", "@keyspace", "6.2.0",
        "Copy a key, also to another database", syntax="source destination [DB index] [REPLACE]",
        keys=(key(1, "RO access"), key(2, "OW update")), run=_RENAME, merge=_CREATES, event=_copy_events),
    Row("move", 3, "write fast atomic names_databases", "@keyspace", "1.0.0", "Move a key to another database",
        syntax="key index", keys=(key(1, "RW access update"),), run=_RENAME, merge=_MOVES_KEY, event=_rename_events,
        differs=_COPIES_VALUE),
    Row("ew.move", 3, "write fast atomic internal", "@keyspace", "0.2.0",
        "The form in which a node routes MOVE, with both keys", keys=(key(1, "RW access delete"), key(2, "OW insert")),
        run=_RENAME, sent_as="move", merge=_MOVES_KEY, event=_rename_events),
    Row("sort", -2, "write denyoom routed reads_patterns", "@set @sortedset @list @dangerous", "1.0.0",
        "Sort a list, set or sorted set", syntax=f"{_SORT} [STORE destination]",
        keys=(key(1, "RO access"), key_after("STORE", 2, "OW update")), run=sorting.sort, merge=merges.REPLACES,
        event="sortstore", differs=f"ALPHA compares bytes. {_PATTERNS}"),
    Row("sort_ro", -2, "readonly routed reads_patterns", "@set @sortedset @list @dangerous", "7.0.0",
        "Sort a list, set or sorted set without storing the result", syntax=_SORT, keys=(key(1, "RO access"),),
        run=sorting.sort_ro, differs=f"ALPHA compares bytes. {_PATTERNS}"),
    Row("dump", 2, "readonly", "@keyspace", "2.6.0", "Serialize a value in Redis's format", syntax="key",
        keys=(key(1, "RO access"),), run=dumping.dump, shortcut=Native("dump_shortcuts"),
        differs="The bytes may differ: values are not packed or compressed."),
    Row("restore", -4, "write denyoom", "@keyspace @dangerous", "2.6.0", "Create a key from a serialized value",
        syntax="key milliseconds payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ count]",
        keys=(key(1, "OW update"),), run=dumping.restore, shortcut=Native("dump_shortcuts"), merge=_CREATES,
        event=_restore_events,
        differs="IDLETIME and FREQ have no effect. Consumers of a stream count as seen now. No types of modules."),
    Row("object", -2, "no_touch", "", "2.2.3", "Inspect a key"),
    Row("object|encoding", 3, "readonly", "@keyspace", "2.2.3", "Get the encoding that Redis would use for a value",
        syntax="key", keys=(key(2, "RO"),), run=Native("object_commands"),
        differs="Derived from the current value and Redis's default thresholds; it does not describe the storage."),
    Row("object|freq", 3, "readonly", "@keyspace", "4.0.0", "Get the access counter of a key under an LFU policy",
        syntax="key", keys=(key(2, "RO"),), run=Native("object_commands")),
    Row("object|idletime", 3, "readonly", "@keyspace", "2.2.3", "Get the seconds since a key was last used",
        syntax="key", keys=(key(2, "RO"),), run=_RUN, differs="Reads count only under an eviction policy."),
    Row("object|refcount", 3, "readonly", "@keyspace", "2.2.3", "Get the reference count of a value", syntax="key",
        keys=(key(2, "RO"),), run=Native("object_commands"), differs="Always 1."),
    # The key is that of MEMORY USAGE, which COMMAND has always shown here.
    Row("memory", -2, "no_touch", "", "4.0.0", "Inspect memory use"),
    Row("memory|usage", -3, "readonly", "", "4.0.0", "Estimate a key's bytes, as maxmemory counts them",
        syntax="key [SAMPLES count]", keys=(key(2, "RO"),), run=_RUN),
    Row("memory|doctor", 2, "", "", "4.0.0", "Describe the node's memory use"),
    Row("memory|malloc-stats", 2, "", "", "4.0.0", "Answers that the allocator has no statistics"),
    Row("memory|purge", 2, "", "", "4.0.0", "Accepted; has no effect"),
    Row("memory|stats", 2, "", "", "4.0.0", "Get the node's memory figures",
        differs="Only the fields that apply to a store on disk."),
)  # fmt: skip
