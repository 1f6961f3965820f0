"""How many reads a cache of one size answers, by policy: S3-FIFO as nodes without data have it, beside plain LRU.

Run `python -m bench.node.hot_cache`.

Keys are drawn from a Zipf distribution, with scans among them that read each key once;
both caches get the same reads and the same bytes an entry. Deterministic: it counts, and measures no time.
"""

from __future__ import annotations

import bisect
import itertools
import random
from collections import OrderedDict
from collections.abc import Iterator

from everwrite.server.requests.routing.hot_cache import HotCache

KEYS = 100_000
READS = 400_000
VALUE = b"$256\r\n" + b"v" * 256 + b"\r\n"
# What `HotCache` counts for an entry of these, allocator included.
ENTRY_BYTES = 368


class Lru:
    """Least recently used, of so many entries."""

    def __init__(self, entries: int) -> None:
        self._entries = entries
        self._kept: OrderedDict[int, None] = OrderedDict()

    def read(self, number: int) -> bool:
        """Whether it has a key; from now on it does."""
        if number in self._kept:
            self._kept.move_to_end(number)
            return True
        self._kept[number] = None
        if len(self._kept) > self._entries:
            self._kept.popitem(last=False)
        return False


class Cache:
    """A `HotCache`."""

    def __init__(self, bytes_max: int) -> None:
        self._cache = HotCache(bytes_max, 3_600_000)

    @property
    def entries(self) -> int:
        """How many it holds."""
        return self._cache.statistics()["hot_cache_entries"]

    def read(self, number: int) -> bool:
        """Whether it has a key; from now on it may."""
        key = b"%010d" % number
        text = b"*2\r\n$3\r\nGET\r\n$10\r\n%s\r\n" % key
        if self._cache.get(key, text, 2, 0) is not None:
            return True
        self._cache.keep(key, text, 2, VALUE, 1, self._cache.take_lease(key), 0)
        return False


def reads(skew: float, scanned: float, seed: int = 1) -> Iterator[int]:
    """Numbers of keys; a part of `scanned` of the reads is of scans over keys that nobody else reads."""
    rng = random.Random(seed)
    weights = list(itertools.accumulate(1 / rank**skew for rank in range(1, KEYS + 1)))
    scan = itertools.count(KEYS)
    left = 0
    while True:
        if left == 0 and scanned and rng.random() < scanned / (1000 * (1 - scanned)):
            left = 1000
        if left:
            left -= 1
            yield next(scan)
        else:
            yield bisect.bisect(weights, rng.random() * weights[-1])


def main() -> None:
    """Print the table."""
    print("| Zipf | memory | scans | S3-FIFO | LRU | ratio |\n|---|---|---|---|---|---|")
    for skew, megabytes, scanned in itertools.product((0.8, 1.0), (1, 4), (0.0, 0.3)):
        cache = Cache(megabytes << 20)
        # As many entries as the other one has when it is full.
        filled = Cache(megabytes << 20)
        for number in range(2 * (megabytes << 20) // ENTRY_BYTES):
            filled.read(number)
        lru = Lru(filled.entries)
        hits = [0, 0]
        for number in itertools.islice(reads(skew, scanned), READS):
            found, found_by_lru = cache.read(number), lru.read(number)
            if number < KEYS:
                hits[0] += found
                hits[1] += found_by_lru
        wanted = READS * (1 - scanned)
        shares = [count / wanted for count in hits]
        print(
            f"| {skew} | {megabytes} MiB | {scanned:.0%} | {shares[0]:.1%} | {shares[1]:.1%} "
            f"| {shares[0] / shares[1]:.2f} |"
        )


if __name__ == "__main__":
    main()
