"""What to send to the target for a command of the replication stream or an append-only file. Sans-I/O.

Redis propagates only commands that had an effect, in a deterministic form. Unlike a replica of Redis, the target
expires keys by its own clock, so a key may be gone before the command that extends its TTL arrives. The commands
here are written so that their replies show that.
"""

from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from everwrite.client.replies import ErrorReply
from everwrite.server.commands.handlers.command_table import key_positions, row_of
from everwrite.server.commands.rdb import hyperloglog, payloads
from everwrite.server.tools.transfer.connection import Words

__all__ = ["Key", "Step", "has_diverged", "logged_commands", "step_of"]

# A database and a key.
Key = tuple[int, bytes]

# These compute their first or last key from others, which may have expired in the target.
_STORE_FIRST: Final = frozenset(
    b"BITOP GEOSEARCHSTORE PFMERGE SDIFFSTORE SINTERSTORE SUNIONSTORE ZDIFFSTORE ZINTERSTORE ZRANGESTORE ZUNIONSTORE"
    .split()
)  # fmt: skip
_STORE_LAST: Final = frozenset({b"GEORADIUS", b"GEORADIUSBYMEMBER", b"SORT"})
# PFADD may hash differently. RESTORE may have a relative TTL or a foreign type. PFCOUNT writes only a cache.
# The others have conditions or durations that the target could judge differently.
_NOT_REPLAYED: Final = frozenset({b"PFADD", b"PFCOUNT", b"RESTORE", b"RESTORE-ASKING", b"DELEX", b"HGETEX", b"MSETEX"})
# A reply of 0 or null means that the key was not as in the source.
_MUST_SUCCEED: Final = frozenset(
    {b"PEXPIREAT", b"PERSIST", b"LMOVE", b"RPOPLPUSH", b"SMOVE", b"RENAMENX", b"MSETNX", b"SETNX", b"EXISTS"}
)
# Milliseconds per unit, and whether the time is relative.
_UNITS: Final = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
_EXPIRES: Final = {b"EXPIRE": b"EX", b"PEXPIRE": b"PX", b"EXPIREAT": b"EXAT", b"PEXPIREAT": b"PXAT"}
# ZINCRBY sums increments apart from the assigned score, which can round differently. This adds as Redis does.
_ADD_SCORE: Final = (
    b"local sum = tonumber(redis.call('ZSCORE', KEYS[1], ARGV[2]) or 0) + tonumber(ARGV[1]) "
    b"return redis.call('ZADD', KEYS[1], string.format('%.17g', sum), ARGV[2])"
)
_SET_FIELD_KEEPING_TTL: Final = (
    b"local at = redis.call('HPEXPIRETIME', KEYS[1], 'FIELDS', 1, ARGV[1])[1] "
    b"redis.call('HSET', KEYS[1], ARGV[1], ARGV[2]) "
    b"if at > 0 then redis.call('HPEXPIREAT', KEYS[1], string.format('%.0f', at), 'FIELDS', 1, ARGV[1]) end"
)
_JSON_DELETES: Final = frozenset({b"JSON.DEL", b"JSON.FORGET"})
_DELETE_KEEPING_ROOT: Final = (
    b"local kind, at = redis.call('JSON.TYPE', KEYS[1]), redis.call('PEXPIRETIME', KEYS[1]) "
    b"if redis.call('JSON.DEL', KEYS[1], ARGV[1]) == 0 or redis.call('EXISTS', KEYS[1]) == 1 then return end "
    b"redis.call('JSON.SET', KEYS[1], '$', kind == 'array' and '[]' or '{}') "
    b"if at > 0 then redis.call('PEXPIREAT', KEYS[1], string.format('%.0f', at)) end"
)
# The options of XADD and XTRIM, with their numbers of words.
_STREAM_OPTIONS: Final = {
    b"NOMKSTREAM": 1, b"KEEPREF": 1, b"DELREF": 1, b"ACKED": 1, b"MAXLEN": 2, b"MINID": 2, b"LIMIT": 2, b"IDMPAUTO": 2,
    b"IDMP": 3,
}  # fmt: skip
_ZADD_OPTIONS: Final = frozenset({b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"})


class Step(NamedTuple):
    """The keys that a command changes, and the commands that do the same. Without any, the keys are copied again."""

    keys: list[Key]
    commands: list[Words]


def step_of(words: Words, database: int, received_ms: int, keys_of: Callable[[Words], Sequence[bytes]]) -> Step:
    """The step for a write, whose name is in upper case. `keys_of` is asked about commands that Everwrite lacks.

    Redis 6 propagates TTLs as durations; they count from `received_ms`.
    """
    name = words[0]
    if name == b"HSETEX" or name == b"HGETDEL":
        return Step([(database, words[1])], _field_commands(words, received_ms))
    positions = key_positions(words)
    keys = [(database, words[at]) for at in positions]
    if not keys and row_of(words) is None:
        return Step([(database, key) for key in keys_of(words)], [])
    if name == b"SET":
        return Step(keys, _set(words, received_ms))
    if name == b"SETEX" or name == b"PSETEX":
        unit = b"EX" if name == b"SETEX" else b"PX"
        return Step(keys, _set((b"SET", words[1], words[3], unit, words[2]), received_ms))
    if name in _EXPIRES:
        # XX fails on a key that has expired, also if a write has created it anew.
        return Step(keys, [(b"PEXPIREAT", words[1], _absolute(_EXPIRES[name], words[2], received_ms), b"XX")])
    if name == b"ZINCRBY" or (name == b"ZADD" and _increments(words)):
        return Step(keys, [(b"EVAL", _ADD_SCORE, b"1", words[1], *words[-2:])])
    if name == b"JSON.SET" and b"FPHA" in map(bytes.upper, words[4:]):
        return Step(keys, [])  # the source has rounded the numbers
    if name == b"XADD" or name == b"XTRIM":
        return Step(keys, [_stream_write(words)])
    if name in _JSON_DELETES and len(words) == 3:
        # RedisJSON before 8 keeps a document that this empties.
        return Step(keys, [words, (b"EXISTS", words[1])])
    if name == b"MOVE":
        return Step([*keys, (int(words[2]), words[1])], [])
    if name == b"COPY":
        options = [word.upper() for word in words[3:]]
        return Step([(int(options[options.index(b"DB") + 1]) if b"DB" in options else database, words[2])], [])
    if name in _STORE_FIRST or name in _STORE_LAST:
        return Step(keys[:1] if name in _STORE_FIRST else keys[-1:], [])
    return Step(keys, [] if name in _NOT_REPLAYED else [words])


def logged_commands(words: Words, now_ms: int, source_major: int = 0) -> list[Words]:
    """The commands for a write of an append-only file, whose keys cannot be copied from a source instead.

    They are for a store in which nothing expires. Durations count from `now_ms`. `source_major` is the major version of
    the server that wrote the file, or 0 if unknown.
    """
    match words:
        case (b"PFCOUNT", *_):
            return []
        case (b"SET", key, value, *_) if hyperloglog.registers_of(value) is not None:
            expiry = _set((b"SET", key, b"", *words[3:]), now_ms)[0][4:] or (b"0",)
            return [(b"RESTORE", key, *expiry, payloads.dump(hyperloglog.from_redis(value)), b"REPLACE", b"ABSTTL")]
        case (b"RESTORE" | b"RESTORE-ASKING", key, ttl, payload, *options):
            if int(ttl) and b"ABSTTL" not in map(bytes.upper, options):
                ttl = _absolute(b"PX", ttl, now_ms)
            return [(b"RESTORE", key, ttl, payload, b"REPLACE", b"ABSTTL")]
        case (b"MSETEX", count, *rest):
            end = 2 * min(int(count), len(rest))
            sets = ((b"SET", rest[at], rest[at + 1], *rest[end:]) for at in range(0, end, 2))
            return [each for one in sets for each in logged_commands(one, now_ms)]
        case (b"HSETEX", key, *rest) if b"KEEPTTL" in (
            options := [*takewhile(b"FIELDS".__ne__, map(bytes.upper, rest))]
        ):
            starts = range(len(options) + 2, len(rest), 2)
            return [(b"EVAL", _SET_FIELD_KEEPING_TTL, b"1", key, rest[at], rest[at + 1]) for at in starts]
        case (name, key, path) if name in _JSON_DELETES and source_major < 8 and path not in (b"$", b"."):
            return [(b"EVAL", _DELETE_KEEPING_ROOT, b"1", key, path)]
        case (name, key, amount, *_) if name in _EXPIRES:
            return [(b"PEXPIREAT", key, _absolute(_EXPIRES[name], amount, now_ms))]
    return step_of(words, 0, now_ms, lambda _: ()).commands or [words]


def _stream_write(words: Words) -> Words:
    """XADD or XTRIM without the options that Redis logs in a form that no client may send.

    It has made an approximate trim exact but kept its LIMIT, and put the generated ID beside IDMP.
    """
    kept, at, deduplicates = [*words[:2]], 2, False
    while at + 1 < len(words) and (size := _STREAM_OPTIONS.get(option := words[at].upper(), 0)):
        size += option in (b"MAXLEN", b"MINID") and words[at + 1] in (b"=", b"~")
        if option.startswith(b"IDMP"):
            deduplicates = True
        elif option != b"LIMIT":
            kept += words[at : at + size]
        at += size
    # A duplicate has added nothing.
    return (b"EXISTS", words[1]) if deduplicates and b"*" in words[at : at + 1] else (*kept, *words[at:])


def _increments(words: Words) -> bool:
    return b"INCR" in takewhile(_ZADD_OPTIONS.__contains__, map(bytes.upper, words[2:]))


def has_diverged(words: Words, reply: object) -> bool:
    """Whether the target's reply to a command of a step shows that it did not do what the source did."""
    if isinstance(reply, ErrorReply):
        return True
    if words[0] == b"XCLAIM":
        # Redis 6 also claims entries that were deleted.
        return reply == []
    if words[0] in _MUST_SUCCEED:
        return reply is None or reply == 0
    return words[0] in (b"HPEXPIREAT", b"HPERSIST") and isinstance(reply, list) and min(reply, default=0) < 0


def _absolute(unit: bytes, amount: bytes, received_ms: int) -> bytes:
    factor, relative = _UNITS[unit]
    return b"%d" % (int(amount) * factor + received_ms * relative)


def _set(words: Words, received_ms: int) -> list[Words]:
    """SET without its condition, which has held."""
    if words[2].startswith(b"HYLL"):
        return []
    kept: Words = ()
    options = iter(words[3:])
    for option in map(bytes.upper, options):
        if option in _UNITS:
            kept = (b"PXAT", _absolute(option, next(options), received_ms))
        elif option == b"KEEPTTL":
            kept = (option,)
        elif option.startswith(b"IF"):
            next(options)
        elif option not in (b"NX", b"XX", b"GET"):
            return []
    return [(*words[:3], *kept)]


def _field_commands(words: Words, received_ms: int) -> list[Words]:
    """HGETDEL and HSETEX of Redis 8 and Valkey 9, as the commands of Redis 7.4."""
    key, expiry = words[1], b""
    rest = iter(words[2:])
    while (option := next(rest).upper()) != b"FIELDS":
        if option in _UNITS:
            expiry = _absolute(option, next(rest), received_ms)
        elif option not in (b"FNX", b"FXX", b"NX", b"XX"):
            return []
    count, *items = rest
    if len(items) != int(count) * (1 if words[0] == b"HGETDEL" else 2):
        return []
    if words[0] == b"HGETDEL":
        return [(b"HDEL", key, *items)]
    return [(b"HSET", key, *items), *([(b"HPEXPIREAT", key, expiry, b"FIELDS", count, *items[::2])] if expiry else [])]
