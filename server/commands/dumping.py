"""DUMP and RESTORE: keys to and from the values of `everwrite.server.rdb`."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from everwrite.bindings import access, contents
from everwrite.server.commands.replacing import Replacing
from everwrite.server.rdb import hyperloglog, payloads
from everwrite.server.rdb.commands import commands_of
from everwrite.server.rdb.values import (
    Consumer,
    Group,
    Hash,
    List,
    Pending,
    RdbError,
    Set,
    SortedSet,
    Stream,
    TooLarge,
    Value,
    parse_id,
)
from everwrite.server.redis.arguments import OK, SYNTAX, CommandError, integer, word

if TYPE_CHECKING:
    from everwrite.server.commands.store_calls import StoreCall

__all__ = ["dump", "read_value", "restore", "write_value"]

# The reader counts 64 bytes more for each element.
RESTORED_BYTES_MAX: Final = 128 << 20
# Registers in one element of the engine's HyperLogLog.
SKETCH_GROUP: Final = 64


def dump(call: StoreCall) -> object:
    """DUMP key."""
    value = read_value(call, call.args[1])
    return None if value is None else payloads.dump(value)


def restore(call: StoreCall) -> object:
    """RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]."""
    key, options = call.args[1], _options(call.args[4:])
    if "replace" not in options and call.run("exists", key):
        raise CommandError("BUSYKEY Target key name already exists.")
    ttl_ms = integer(call.args[2])
    if ttl_ms < 0:
        raise CommandError("ERR Invalid TTL value, must be >= 0")
    try:
        value = payloads.load(call.args[3], RESTORED_BYTES_MAX)
    except payloads.BadFooter:
        raise CommandError("ERR DUMP payload version or checksum are wrong") from None
    except TooLarge as error:
        raise CommandError(f"ERR {error}; nothing was done") from None
    except RdbError:
        raise CommandError("ERR Bad data format") from None
    with Replacing(call, key):
        write_value(call, key, value)
        if ttl_ms:
            call.run("pexpireat" if "absttl" in options else "pexpire", key, ttl_ms)
    return OK


def _options(args: list[bytes]) -> set[str]:
    """The names of the options. IDLETIME and FREQ are checked and have no effect, since nothing is evicted."""
    found: set[str] = set()
    words = iter(args)
    for name in map(word, words):
        if name in ("idletime", "freq") and not found & ({"idletime", "freq"} - {name}):
            argument = next(words, None)
            if argument is None:
                raise CommandError(SYNTAX)
            if name == "idletime" and integer(argument) < 0:
                raise CommandError("ERR Invalid IDLETIME value, must be >= 0")
            if name == "freq" and not 0 <= integer(argument) <= 255:
                raise CommandError("ERR Invalid FREQ value, must be >= 0 and <= 255")
        elif name not in ("replace", "absttl"):
            raise CommandError(SYNTAX)
        found.add(name)
    return found


def read_value(call: StoreCall, key: bytes) -> Value | None:
    """The value of a key; None if there is none. Raises `CommandError` for a type that Redis does not have."""
    kind = access.kind(call.store, call.stored(key))
    match kind:
        case "none":
            return None
        case "string" | "multi":
            value: bytes | None = call.run("get", key)
            return value
        case "hyperloglog":
            return _read_sketch(call, key)
        case "sequence":
            return List(call.run("lrange", key, 0, -1))
        case "set":
            return Set(call.run("smembers", key))
        case "sorted set":
            return SortedSet(dict(call.run("zrange", key, 0, -1, "withscores")))
        case "map":
            return _read_hash(call, key)
        case "stream":
            return _read_stream(call.run("xinfo", "stream", key, "full", "count", 0))
    raise CommandError(f"ERR Redis has no format for a {kind}: use COPY, or a backup")


def _read_sketch(call: StoreCall, key: bytes) -> bytes:
    registers = bytearray(hyperloglog.REGISTERS)
    for (group,), packed in contents.held_content(call.store, call.stored(key), "hyperloglog"):
        span = slice(group * SKETCH_GROUP, (group + 1) * SKETCH_GROUP)
        registers[span] = bytes(map(max, registers[span], hyperloglog.unpack_registers(packed)))
    return hyperloglog.string_of(registers)


def _read_hash(call: StoreCall, key: bytes) -> Hash | None:
    fields = call.run("hgetall", key)
    if not fields:
        return None
    expiries = zip(fields, call.run("hpexpiretime", key, "fields", len(fields), *fields), strict=True)
    return Hash(fields, {name: expiry_ms for name, expiry_ms in expiries if expiry_ms > 0})


def _read_stream(info: dict[bytes, Any]) -> Stream:
    entries = [(parse_id(text), fields) for text, fields in info[b"entries"]]
    if any(one[0] == other[0] for one, other in pairwise(entries)):
        raise CommandError("ERR regions have added entries with the same ID, which Redis's format cannot hold")
    groups = [
        Group(
            group[b"name"],
            parse_id(group[b"last-delivered-id"]),
            -1 if group[b"entries-read"] is None else group[b"entries-read"],
            [_read_consumer(consumer) for consumer in group[b"consumers"]],
        )
        for group in info[b"groups"]
    ]
    last_id, max_deleted_id = parse_id(info[b"last-generated-id"]), parse_id(info[b"max-deleted-entry-id"])
    return Stream(entries, last_id, max_deleted_id, info[b"entries-added"], groups)


def _read_consumer(info: dict[bytes, Any]) -> Consumer:
    pending = [Pending(parse_id(text), delivered_ms, count) for text, delivered_ms, count in info[b"pending"]]
    return Consumer(info[b"name"], info[b"seen-time"], info[b"active-time"], pending)


def write_value(call: StoreCall, key: bytes, value: Value) -> None:
    """Write a value to a key that does not exist. Raises `CommandError`; the caller then has to abort the call."""
    if isinstance(value, bytes) and (registers := hyperloglog.registers_of(value)) is not None:
        _write_sketch(call, key, registers)
        return
    for words in commands_of(key, value):
        call.run(*words)


def _write_sketch(call: StoreCall, key: bytes, registers: bytes) -> None:
    groups = [registers[at : at + SKETCH_GROUP] for at in range(0, len(registers), SKETCH_GROUP)]
    # The first group makes the key exist, also if it is empty.
    content = [
        (bytes([number]), hyperloglog.pack_registers(group))
        for number, group in enumerate(groups)
        if number == 0 or any(group)
    ]
    contents.reinstate(call.store, call.stored(key), "hyperloglog", content)
