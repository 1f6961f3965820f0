"""Reading keys of any type into values that can be compared. Types are named as in the change feed."""

import json
import time
from typing import Any, NamedTuple

from tests.combination.connection import Connection
from tests.combination.tables.data import DAY_MS


class Value(NamedTuple):
    type: str
    content: Any
    ttl_days: int | None = None
    extra: Any = None  # the TTL of a hash's field `f`, or a stream's consumer groups


def string(content, ttl_days=None):
    return Value("string", content, ttl_days)


def days_until(at_ms):
    if at_ms is None or at_ms < 0:
        return None
    # The window of a quota ends at midnight, so its rounded TTL would change at noon.
    return at_ms // DAY_MS if at_ms % (365 * DAY_MS) == 0 else round((at_ms - time.time() * 1000) / DAY_MS)


def as_map(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


def _siblings(reply):
    return sorted(as_map(each)[b"value"] for each in as_map(reply)[b"values"])


def _groups(reply):
    return [[as_map(each)[field] for field in (b"name", b"pending", b"last-delivered-id")] for each in reply]


# By the reply of EW.TYPE: the type's name, then the command and the decoder of its content, and of its extra.
READERS = {
    "register": ("string", ("GET KEY", bytes)),
    "counter": ("string", ("GET KEY", bytes)),
    "siblings": ("siblings", ("EW.SIBLINGS KEY", _siblings)),
    "multi": ("multi", ("EW.GETMULTI KEY", sorted)),
    "set": ("set", ("SMEMBERS KEY", lambda reply: dict.fromkeys(reply, True))),
    "map": ("hash", ("HGETALL KEY", as_map), ("HPEXPIRETIME KEY FIELDS 1 f", lambda reply: days_until(reply[0]))),
    "sorted set": ("zset", ("ZRANGE KEY 0 -1 WITHSCORES", lambda flat: {k: float(v) for k, v in as_map(flat).items()})),
    "sequence": ("list", ("LRANGE KEY 0 -1", list)),
    "stream": ("stream", ("XRANGE KEY - +", dict), ("XINFO GROUPS KEY", _groups)),
    "json": ("json", ("JSON.GET KEY", json.loads)),
    "hyperloglog": ("hyperloglog", ("PFCOUNT KEY", int)),
    "bloom": ("bloom", ("BF.CARD KEY", int)),
    "flag": ("flag", ("EW.GETFLAG KEY", bool)),
    "max": ("max", ("EW.GETMAX KEY", int)),
    "min": ("min", ("EW.GETMIN KEY", int)),
    "bounded counter": ("bounded counter", ("GET KEY", int)),
}


def read_keys(connection, keys):
    """The values of those keys that exist."""
    kinds = connection.pipeline([("EW.TYPE", key) for key in keys])
    readers = {
        key: READERS[kind.decode()] for key, kind in zip(keys, kinds, strict=True) if kind not in (None, b"none")
    }
    commands = []
    for key, (_, *parts) in readers.items():
        commands += [[key if word == "KEY" else word for word in command.split()] for command, _ in parts]
        commands.append(("PEXPIRETIME", key))
    replies, values = iter(connection.pipeline(commands)), {}
    for key, (name, *parts) in readers.items():
        content, *extra = (None if (reply := next(replies)) is None else decode(reply) for _, decode in parts)
        if (expires_at := next(replies)) == -2:  # it has expired since its type was read
            continue
        if name == "siblings":
            name, content = ("string", content[0]) if content and len(content) == 1 else ("multi", content)
        values[key] = Value(name, content, days_until(expires_at), *extra)
    return values


def read_database(node, database, level="LOCAL_QUORUM"):
    values, cursor = {}, 0
    with Connection(node, database, level) as connection:
        while cursor != b"0":
            cursor, keys = connection.call("SCAN", cursor, "COUNT", 500)
            values |= read_keys(connection, keys)
    return values


def differences(left, right):
    return [
        f"{key!r}: {shown(left.get(key))}, not {shown(right.get(key))}"
        for key in sorted(left.keys() | right.keys())
        if left.get(key) != right.get(key)
    ]


def shown(value):
    if value is None:
        return "no key"
    content = repr(value.content)
    content = content if len(content) < 120 else f"{content[:50]}...{content[-50:]} of length {len(value.content)}"
    return f"{value.type} {content}" + "".join(
        f" {field}={getattr(value, field)}" for field in ("ttl_days", "extra") if getattr(value, field) is not None
    )
