"""What to send to the target for a command of the replication stream. Sans-I/O.

Redis propagates only commands that had an effect, in a deterministic form. Unlike a replica of Redis, the target
expires keys by its own clock, so a key may be gone before the command that extends its TTL arrives. The commands
here are written so that their replies show that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from everwrite.client.replies import ErrorReply
from everwrite.server.commands.command_table import key_positions, row_of
from everwrite.server.transfer.connection import Words

__all__ = ["Key", "Step", "has_diverged", "step_of"]

# A database and a key.
Key = tuple[int, bytes]

# These compute their first or last key from others, which may have expired in the target.
_STORE_FIRST: Final = frozenset(
    b"BITOP GEOSEARCHSTORE PFMERGE SDIFFSTORE SINTERSTORE SUNIONSTORE ZDIFFSTORE ZINTERSTORE ZRANGESTORE ZUNIONSTORE"
    .split()
)  # fmt: skip
_STORE_LAST: Final = frozenset({b"GEORADIUS", b"GEORADIUSBYMEMBER", b"SORT"})
# PFADD hashes differently. RESTORE may have a relative TTL or a foreign type. PFCOUNT writes only a cache.
_NOT_REPLAYED: Final = frozenset({b"PFADD", b"PFCOUNT", b"RESTORE", b"RESTORE-ASKING"})
# A reply of 0 or null means that the key was not as in the source.
_MUST_SUCCEED: Final = frozenset(
    {b"PEXPIREAT", b"PERSIST", b"LMOVE", b"RPOPLPUSH", b"SMOVE", b"RENAMENX", b"MSETNX", b"SETNX"}
)
# Milliseconds per unit, and whether the time is relative.
_UNITS: Final = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
_EXPIRES: Final = {b"EXPIRE": b"EX", b"PEXPIRE": b"PX", b"EXPIREAT": b"EXAT", b"PEXPIREAT": b"PXAT"}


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
    if name == b"MOVE":
        return Step([*keys, (int(words[2]), words[1])], [])
    if name == b"COPY":
        options = [word.upper() for word in words[3:]]
        return Step([(int(options[options.index(b"DB") + 1]) if b"DB" in options else database, words[2])], [])
    if name in _STORE_FIRST or name in _STORE_LAST:
        return Step(keys[:1] if name in _STORE_FIRST else keys[-1:], [])
    return Step(keys, [] if name in _NOT_REPLAYED else [words])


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
