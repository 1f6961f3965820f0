"""The rarely used commands on keys of any type: SWAPDB and OBJECT."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from everwrite.bindings import access
from everwrite.crdt.database_keys import DATABASES, database_prefix, reserved_range_end
from everwrite.server.redis.arguments import OK, CommandError, integer

if TYPE_CHECKING:
    from everwrite.server.commands.store_calls import StoreCall

__all__ = ["object_encoding", "object_freq", "object_refcount", "swapdb"]

SWAPPED_KEYS_MAX: Final = 10_000
# Redis's default thresholds for its compact encodings.
EMBEDDED_BYTES_MAX: Final = 44
LISTPACK_ENTRIES_MAX: Final = 128
LISTPACK_FIELDS_MAX: Final = 512
LISTPACK_VALUE_BYTES_MAX: Final = 64
LISTPACK_LIST_BYTES_MAX: Final = 8192
INTSET_ENTRIES_MAX: Final = 512


def _stored_keys(call: StoreCall, prefix: bytes, start: bytes, page: int) -> Iterator[bytes]:
    """The stored keys of the call's database that begin with `prefix`, from `start` on, read `page` at a time."""
    hides_reserved = call.database == 0
    while found := access.keys(call.store, start, page):
        for key, _kind in found:
            if not key.startswith(prefix):
                return
            if hides_reserved and (end := reserved_range_end(key)) is not None:
                start = end
                break
            start = key + b"\0"
            yield key


@contextmanager
def _selected(call: StoreCall, database: int) -> Iterator[None]:
    before, call.database = call.database, database
    try:
        yield
    finally:
        call.database = before


def _run_in(call: StoreCall, number: int, *words: bytes | str | int) -> object:
    with _selected(call, call.database_id(number)):
        return call.run(*words)


def _database_number(arg: bytes, which: str) -> int:
    error = f"ERR invalid {which} DB index"
    if not -(1 << 31) <= (number := integer(arg, error)) < 1 << 31:
        raise CommandError(error)
    return number


def swapdb(call: StoreCall) -> object:
    """SWAPDB index1 index2. The database is part of a stored key, so every key has to be moved."""
    pair = first, second = _database_number(call.args[1], "first"), _database_number(call.args[2], "second")
    if not all(0 <= number < DATABASES for number in pair):
        raise CommandError("ERR DB index is out of range")
    if first == second:
        return OK
    call.require_types()
    counts = access.database_key_counts(call.store)
    if call.sharded or counts[first] + counts[second] > SWAPPED_KEYS_MAX:
        raise CommandError(
            f"ERR SWAPDB moves every key in one atomic step, so it needs a region with one replica set and at most "
            f"{SWAPPED_KEYS_MAX} keys in the two databases; nothing was done"
        )
    names: dict[int, set[bytes]] = {}
    for number in pair:
        with _selected(call, call.database_id(number)):
            names[number] = set(call.run("keys", "*"))
    prefixes = [database_prefix(call.database_id(number)) for number in pair]
    written = [prefix + name for name in names[first] | names[second] for prefix in prefixes]
    if written and call.host is not None and (home := call.host.sessions.home_of([b"del", *written])) is not None:
        raise CommandError(f"CROSSSLOT SWAPDB would write keys whose home is {home}; nothing was done: run it there")
    spare = b"\0ew.swap\0" + random.randbytes(16)
    try:
        for name in sorted(names[first] | names[second]):
            # COPY and MOVE do nothing if the source is missing, or has expired since it was listed.
            if name in names[second]:
                _run_in(call, second, "copy", name, spare)
                _run_in(call, second, "del", name)
            _run_in(call, first, "move", name, second)
            _run_in(call, second, "copy", spare, name, "db", first)
            _run_in(call, second, "del", spare)
    except CommandError:
        call.abort()
        raise
    return OK


def _is_integer(value: bytes) -> bool:
    try:
        integer(value)
    except CommandError:
        return False
    return True


def _string_encoding(call: StoreCall, key: bytes) -> str:
    if call.run("strlen", key) > EMBEDDED_BYTES_MAX:
        return "raw"
    return "int" if _is_integer(call.run("get", key) or b"") else "embstr"


def _list_encoding(call: StoreCall, key: bytes) -> str:
    size = 7
    for start in range(0, call.run("llen", key), 8):
        size += sum(len(item) + 2 for item in call.run("lrange", key, start, start + 7))
        if size > LISTPACK_LIST_BYTES_MAX:
            return "quicklist"
    return "listpack"


def _set_encoding(call: StoreCall, key: bytes) -> str:
    members = call.run("smembers", key) if call.run("scard", key) <= INTSET_ENTRIES_MAX else None
    if members is not None and all(map(_is_integer, members)):
        return "intset"
    return (
        "listpack" if members is not None and len(members) <= LISTPACK_ENTRIES_MAX and _short(members) else "hashtable"
    )


def _sorted_set_encoding(call: StoreCall, key: bytes) -> str:
    small = call.run("zcard", key) <= LISTPACK_ENTRIES_MAX and _short(call.run("zrange", key, 0, -1))
    return "listpack" if small else "skiplist"


def _hash_encoding(call: StoreCall, key: bytes) -> str:
    fields = call.run("hgetall", key) if call.run("hlen", key) <= LISTPACK_FIELDS_MAX else None
    return "listpack" if fields is not None and _short([*fields, *fields.values()]) else "hashtable"


def _short(values: list[bytes]) -> bool:
    return all(len(value) <= LISTPACK_VALUE_BYTES_MAX for value in values)


_ENCODINGS: Final = {
    b"string": _string_encoding,
    b"list": _list_encoding,
    b"set": _set_encoding,
    b"zset": _sorted_set_encoding,
    b"hash": _hash_encoding,
}


def object_encoding(call: StoreCall) -> object:
    """OBJECT ENCODING key."""
    key = call.args[2]
    kind = call.run("type", key)
    if kind in _ENCODINGS:
        return _ENCODINGS[kind](call, key)
    return None if kind == b"none" else kind if kind == b"stream" else "raw"


def object_refcount(call: StoreCall) -> object:
    """OBJECT REFCOUNT key."""
    return call.run("exists", call.args[2]) or None


def object_freq(call: StoreCall) -> object:
    """OBJECT FREQ key."""
    if call.run("exists", call.args[2]):
        raise CommandError(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when "
            "switching between policies at runtime LRU and LFU data will take some time to adjust."
        )
    return None
