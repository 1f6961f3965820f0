"""Random histories of what applications do with one key, in regions that cannot hear each other.

The notation is that of `interleavings/domains.py`: `k` is the key, `j` a temporary one, and `@` the region number.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from random import Random
from typing import NamedTuple

STEPS = 6
STEP_MS = 10_000
# The short TTLs end between two steps, and the long one after the last meeting.
TTLS_MS = (15_000, 25_000, 1_000_000)
_STEP = re.compile(r"(\d):([ABC])\((.*?)\)")


class Type(NamedTuple):
    """`fill` creates a value, and `updates` change it. `read` shows all of it."""

    fill: str
    updates: tuple[str, ...]
    read: str


TYPES = {
    "string": Type(
        "set k v@", ("set k w@", "set k x@ px 15000", "set k y@ keepttl", "set k z@ nx", "append k @"), "get k"
    ),
    "counter": Type("incrby k @0", ("incrby k @", "incrby k @00", "incrbyfloat k 0.@", "set k @000"), "get k"),
    "bitmap": Type("setbit k 7 1", ("setbit k @ 1", "setbit k 1@ 1", "setbit k 7 0"), "get k"),
    "set": Type("sadd k x f@", ("sadd k x", "sadd k @", "sadd k y@", "srem k x", "srem k f1"), "smembers k"),
    "hash": Type("hset k f @ g@ 1", ("hset k f 1@", "hset k h@ 1", "hincrby k n @", "hdel k f"), "hgetall k"),
    "field ttls": Type(
        "hset k f @ g 1",
        ("hset k f 1@", "hincrby k f @", "hpexpire k 15000 fields 1 f", "hpersist k fields 1 f", "hdel k f"),
        "hgetall k / hpttl k fields 2 f g",
    ),
    "list": Type("rpush k x f@", ("rpush k @", "lpush k l@", "lpop k", "ltrim k 0 1", "lset k 0 s@"), "lrange k 0 -1"),
    "sorted set": Type(
        "zadd k 5 x @ f@",
        ("zadd k @ m@", "zincrby k @0 x", "zadd k gt 2@ x", "zrem k x", "zpopmin k"),
        "zrange k 0 -1 withscores",
    ),
    "stream": Type("xadd k * f @", ("xadd k * g @", "xadd k maxlen 2 * h @", "xtrim k maxlen 1"), "xrange k - +"),
    "document": Type(
        'json.set k $ {"n":@,"l":[8,9]}',
        ("json.set k $.m@ 1", "json.numincrby k $.n @0", "json.arrappend k $.l @", "json.arrpop k $.l 0"),
        "json.get k $",
    ),
    "bloom": Type("bf.madd k x f@", ("bf.add k @", "bf.madd k y@ z@"), "bf.card k"),
    "hyperloglog": Type("pfadd k x f@", ("pfadd k @", "pfadd k y@ z@"), "pfcount k"),
    "maximum": Type("ew.setmax k @", ("ew.setmax k 1@", "ew.setmax k 2@"), "ew.getmax k"),
    "minimum": Type("ew.setmin k 9@", ("ew.setmin k 1@", "ew.setmin k 2@"), "ew.getmin k"),
    "flag": Type("ew.setflag k 1", ("ew.setflag k 1", "ew.setflag k 0"), "ew.getflag k"),
    "multi-value register": Type("ew.setmulti k @", ("ew.setmulti k 1@",), "ew.getmulti k"),
    "bounded counter": Type("ew.bcounter k min 0 add @0", ("ew.bcounter k min 0 add @",), "ew.bcounter k"),
}
_FIELDS = [f"f{number}" for number in range(20)]
_ALL_FIELDS = f"fields {len(_FIELDS)} {' '.join(_FIELDS)}"
_COUNT_ALL = " / ".join(f"hincrby k {field} @" for field in _FIELDS)
_FILLER = " ".join(f"{number:0>200}" for number in range(30))
_LONG_TEXT = _FILLER.replace(" ", "")
# These are slower, and are drawn only by name.
LARGE_TYPES = {
    "many field ttls": Type(
        _COUNT_ALL,
        (
            _COUNT_ALL,
            f"hpexpire k 15000 {_ALL_FIELDS}",
            f"{_COUNT_ALL} / hpexpire k 15000 {_ALL_FIELDS}",
            f"hpersist k {_ALL_FIELDS}",
            "hset k f0 1@",
            "hdel k f0 f1",
        ),
        f"hgetall k / hpttl k {_ALL_FIELDS}",
    ),
    "large set": TYPES["set"]._replace(fill=f"sadd k x f@ {_FILLER}"),
    "large hash": TYPES["hash"]._replace(fill=f"hset k f @ g@ 1 {_FILLER}"),
    "large list": TYPES["list"]._replace(fill=f"rpush k x f@ {_FILLER}"),
    "large string": TYPES["string"]._replace(fill=f"set k v@{_LONG_TEXT}"),
    "large stream": TYPES["stream"]._replace(fill=f"xadd k * f @{_LONG_TEXT}"),
    "large document": TYPES["document"]._replace(fill=f'json.set k $ {{"n":@,"l":[8,9],"t":"{_LONG_TEXT}"}}'),
}
_EVERY_TYPE = TYPES | LARGE_TYPES


class Step(NamedTuple):
    """An operation of one region: commands, or a transaction in brackets."""

    region: int
    operation: str


class History(NamedTuple):
    """All regions have the result of `setup` before the first step."""

    type: str
    setup: str
    steps: tuple[Step | None, ...]

    @property
    def reads(self) -> tuple[str, ...]:
        return ("type k", *_EVERY_TYPE[self.type].read.split(" / "), "pttl k")

    @classmethod
    def parse(cls, kind: str, text: str) -> History:
        """The inverse of `str`."""
        setup, listed = text.split("; ")
        steps = {int(at): Step("ABC".index(region), operation) for at, region, operation in _STEP.findall(listed)}
        return cls(kind, "" if setup == "nothing" else setup, tuple(map(steps.get, range(STEPS))))

    def in_one_region(self) -> History:
        """The same commands, all run by the first region."""
        steps = (step and Step(0, step.operation.replace("@", str(step.region + 1))) for step in self.steps)
        return self._replace(steps=tuple(steps))

    def __str__(self) -> str:
        steps = (f"{at}:{'ABC'[step.region]}({step.operation})" for at, step in enumerate(self.steps) if step)
        return f"{self.setup or 'nothing'}; {' '.join(steps)}"


def _operation(draw: Random, kind: Type) -> str:
    update, fill, expire = draw.choice(kind.updates), kind.fill, f"pexpire k {draw.choice(TTLS_MS)}"
    build = fill.replace(" k ", " j ")
    return draw.choice(
        [
            *[update] * 5,
            fill,
            f"{fill} / {expire}",
            f"{update} / {expire}",
            f"[{update} / {expire}]",
            f"{update} / {expire} nx",
            expire,
            f"{expire} {draw.choice(('gt', 'lt', 'xx'))}",
            "persist k",
            "del k",
            f"del k / {fill}",
            f"del k / {fill} / {expire}",
            f"[del k / {fill}]",
            f"[del k / {fill} / {expire}]",
            f"{build} / rename j k",
            draw.choice(TYPES[draw.choice(("set", "counter"))].updates),
        ]
    )


def contended_operation(draw: Random, kind: Type) -> str:
    expire = f"pexpire k {draw.choice(TTLS_MS)} {draw.choice(('nx', 'nx', 'gt', 'lt', 'xx'))}"
    if draw.random() < 0.4:
        return draw.choice([expire, f"{draw.choice(kind.updates)} / {expire}"])
    return _operation(draw, kind)


def _history(draw: Random, regions: int, name: str, activity: float, operation: Callable[..., str]) -> History:
    kind = _EVERY_TYPE[name]
    setup = draw.choice(["", kind.fill, *(f"{kind.fill} / pexpire k {ttl}" for ttl in TTLS_MS)])
    steps = (
        Step(draw.randrange(regions), operation(draw, kind)) if draw.random() < activity else None for _ in range(STEPS)
    )
    return History(name, setup, tuple(steps))


def random_history(draw: Random, regions: int, name: str = "") -> History:
    """A history in which some steps are idle, of the type `name` or of any."""
    name = name or draw.choice(list(TYPES))
    return _history(draw, regions, name, draw.choice((0.5, 0.8)), _operation)


def contended_history(draw: Random, regions: int) -> History:
    """A history with few idle steps and many conditional TTLs."""
    return _history(draw, regions, draw.choice(list(TYPES)), 0.8, contended_operation)
