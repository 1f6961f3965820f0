"""What applications do with a key. Each region runs up to two of a pattern's operations.

An operation is a list of commands, separated by " / ", or a transaction in brackets.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

from tests.server.services.conflicts.interleavings.domains import HASH, LATE, LIST, OLD_TTL, SET, STRING, ZSET
from tests.server.services.conflicts.interleavings.oracle import Unit, units_of
from tests.server.services.conflicts.interleavings.search import Case


class Pattern(NamedTuple):
    """`others`: the operations of the other region, if they differ."""

    reads: str
    setups: tuple[str, ...]
    operations: tuple[str, ...]
    others: tuple[str, ...] = ()
    policy: str = "lww"


FILL, HASH_FILL = "set k v@ pxat 900000000000@", f"hset k f @ g @ / {LATE}"
CACHED_HASH, SESSION = ("", f"hset k f 9 g 9 / {OLD_TTL}"), (f"hset k user 9 flash 1 / {OLD_TTL}",)
REQUESTS = (f"[hset k seen @ / {LATE}]", f"hset k seen @ / {LATE}", LATE)
STRING_POLLS, LIST_POLLS = ("[get k / del k]", "getdel k"), ("[lrange k 0 -1 / del k]", "lpop k")
# The set `k` names the cached entry `j`.
TAGS, TAGGED_FILLS = ("", "set j v / sadd k x"), ("[set j v@ / sadd k x]", "set j v@ / sadd k x")
INVALIDATIONS = ("del j / del k", "[del j / del k]")
PATTERNS = {
    "cached string": Pattern(STRING, ("", f"set k v / {OLD_TTL}"), (FILL, f"set k v@ / {LATE}", "del k", LATE)),
    "cached hash": Pattern(HASH, CACHED_HASH, (f"[{HASH_FILL}]", HASH_FILL, "del k")),
    "rebuilt hash": Pattern(HASH, CACHED_HASH, (f"[del k / hset k f @ g@ 1 / {LATE}]", "del k", LATE)),
    "rebuilt list": Pattern(LIST, ("", f"rpush k x / {OLD_TTL}"), (f"[del k / rpush k @ @@ / {LATE}]", "del k", LATE)),
    "rebuilt list without a ttl": Pattern(LIST, ("", "rpush k x"), ("[del k / rpush k @ / rpush k @@]", "del k")),
    "counter": Pattern(STRING, ("", "incr k"), ("incr k", "[incr k / decrby k 5]", "del k", "set k 0")),
    "rate limit": Pattern(
        STRING, ("", f"incr k / {OLD_TTL}"), (f"[incr k / {LATE}]", f"incr k / {LATE} nx", f"[incr k / {LATE} nx]")
    ),
    "statistics": Pattern(HASH, ("", "hincrby k f 1"), ("hincrby k f 1", "[hincrby k f 1 / hincrby k g @]", "del k")),
    "last use": Pattern(HASH, ("", "hincrby k f 1"), ("hincrby k f 1", f"[hincrby k f 1 / hset k at @ / {LATE}]")),
    "leaderboard": Pattern(ZSET, ("", "zincrby k 1 x"), ("zincrby k 1 x", "[zincrby k 1 x / zincrby k @ y]", "del k")),
    "string session": Pattern(STRING, (f"set k v / {OLD_TTL}",), (FILL, LATE, "getex k pxat 900000000000@", "del k")),
    "hash session": Pattern(HASH, SESSION, (*REQUESTS, "hdel k flash")),
    "hash session with a logout": Pattern(HASH, SESSION, (*REQUESTS, "del k"), policy="delete-wins"),
    "polled string": Pattern(STRING, ("",), (FILL, *STRING_POLLS), STRING_POLLS),
    "polled list": Pattern(LIST, ("",), ("rpush k @", *LIST_POLLS), LIST_POLLS),
    "tag set": Pattern(SET, TAGS, TAGGED_FILLS + INVALIDATIONS),
    "tag set that is read": Pattern(SET, TAGS, TAGGED_FILLS, ("[smembers k / del k / del j]",)),
}


def units(text: str, side: int) -> tuple[Unit, ...]:
    """An operation as the region `side` sends it."""
    return units_of(tuple(text.strip("[]").split(" / ")), side, atomic=text.startswith("["))


def cases_of(pattern: Pattern) -> Iterator[Case]:
    """Each pair of sequences from each setup, one region after the other and in turns."""
    pairs = list(product(_sequences(pattern.operations, 1), _sequences(pattern.others or pattern.operations, 2)))
    pairs += [pair[::-1] for pair in pairs if pattern.others]
    successive = tuple(product((0, 1), range(max(len(side) for pair in pairs for side in pair))))
    for setup, pair in product(pattern.setups, pairs):
        yield Case(setup, pair, successive)
        if len(pair[0]) > 1:
            yield Case(setup, pair, tuple(sorted(successive, key=lambda slot: slot[1])))


def _sequences(operations: tuple[str, ...], side: int) -> list[tuple[Unit, ...]]:
    single = [units(text, side) for text in operations]
    return single + [first + second for first, second in product(single, repeat=2)]
