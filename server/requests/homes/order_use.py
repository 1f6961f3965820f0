"""Who uses the home of ordered commands: the counts of each node, and where they say that a home should be."""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.server.common.util.key_groups import group_keys

__all__ = ["PREFIXES_MAX", "SLICE_SECONDS", "Following", "RecentUse", "RoundTrips", "Use"]

SLICE_SECONDS: Final = 10.0
SLICES: Final = 6
# The share of a database's ordered commands that makes a region its only user.
NEARLY_ALL: Final = 0.9
PREFIXES_MAX: Final = 8
_NAME_BYTES_MAX: Final = 256


class Use(msgspec.Struct, array_like=True, frozen=True):
    """How many ordered commands a node has run for the clients of a region, in a database."""

    region: str
    database: int
    count: int


class RoundTrips(msgspec.Struct, frozen=True):
    """About how many ordered commands of other regions a node has run on a `KeyGroup` in the last minute."""

    database: int
    pattern: str
    prefix: str
    count: int


class RecentUse:
    """A node's counts of the last minute."""

    def __init__(self) -> None:
        self.latest: list[Use] = []
        # Each slice's remote commands, by database and sampled key.
        self._remote = deque[Counter[tuple[int | None, str]]](maxlen=SLICES)

    def add(self, uses: list[Use], remote: int, sampled_keys: list[bytes]) -> None:
        """Take a slice, in which `remote` commands came from other regions."""
        self.latest = uses
        names = (client_key(key)[:_NAME_BYTES_MAX].decode(errors="backslashreplace") for key in sampled_keys)
        keys = Counter(zip((database_number(database_of(key)) for key in sampled_keys), names, strict=True))
        self._remote.append(Counter({each: round(n * remote / len(sampled_keys)) for each, n in keys.items()}))

    def round_trips(self) -> list[RoundTrips]:
        """The groups of keys with the most ordered commands from other regions, for status."""
        counts = sum(self._remote, Counter[tuple[int | None, str]]())
        found = [
            RoundTrips(number or 0, pattern, prefix, sum(counts[number, name] for name in names))
            for number, pattern, prefix, names in group_keys(counts)
        ]
        return sorted(found, key=lambda each: -each.count)[:PREFIXES_MAX]


class Following:
    """Finds the databases that one region has used nearly alone for a minute. Slices without use decide nothing."""

    def __init__(self) -> None:
        self._users: dict[int, tuple[str, float]] = {}  # by database: its only user if it has one, and since when

    def note(self, now: float, uses: Iterable[Use]) -> Mapping[int, str]:
        """Take a slice of all nodes. Returns those of its databases that have such a region."""
        counts, found = dict[int, Counter[str]](), {}
        for each in uses:
            counts.setdefault(each.database, Counter())[each.region] += each.count
        for number, regions in counts.items():
            region, count = regions.most_common(1)[0]
            region *= count >= NEARLY_ALL * regions.total()
            if self._users.get(number, (None,))[0] != region:
                self._users[number] = region, now
            elif region and now >= self._users[number][1] + (SLICES - 1.5) * SLICE_SECONDS:
                found[number] = region
                # A move that fails is tried again after another minute.
                self._users[number] = region, now
        return found

    def used(self) -> list[int]:
        """The databases that have had ordered commands."""
        return sorted(self._users)
