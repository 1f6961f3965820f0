"""A redis-py client's MULTI/EXEC transactions, each of which must be applied once and whole."""

from __future__ import annotations

import random
import threading
import time
from contextlib import ExitStack

import redis

from everwrite.api.database import Database
from tests.cluster.processes import Region
from tests.cluster.quorum_load import NOT_APPLIED

PAUSE_SECONDS = 0.02


class TransactionLoad:
    """Sends each transaction once, to any node of a region. Each records its number in three keys."""

    def __init__(self, region: Region, seed: int, prefix: str = "") -> None:
        self.acknowledged: list[int] = []
        self.stopping = threading.Event()
        self._region, self._rng = region, random.Random(seed)
        self._tag = f"{prefix}{{{region.name}}}"
        self._list, self._hash, self._count = (f"{self._tag}:{name}" for name in ("list", "hash", "count"))
        self._unknown: set[int] = set()
        self._refused = 0
        self._gap_seconds_max = 0.0

    def __str__(self) -> str:
        return (
            f"{self._tag} committed {len(self.acknowledged)} transactions ({self._refused} refused, "
            f"{len(self._unknown)} unknown, longest gap {self._gap_seconds_max:.1f} s)"
        )

    def run(self) -> None:
        """Send transactions until `stopping` is set."""
        with ExitStack() as stack:
            clients = [stack.enter_context(node.client()) for node in self._region.nodes]
            number, last = 0, time.monotonic()
            while not self.stopping.wait(PAUSE_SECONDS):
                if self._commit(self._rng.choice(clients), number := number + 1):
                    self._gap_seconds_max = max(self._gap_seconds_max, time.monotonic() - last)
                    last = time.monotonic()

    def _commit(self, client: redis.Redis, number: int) -> bool:
        try:
            client.ping()  # an attempt at a stopped node must not count as an unknown outcome
        except redis.ConnectionError:
            return False
        transaction = client.pipeline().rpush(self._list, number).hincrby(self._hash, number).incr(self._count)
        try:
            length, applied, count = transaction.execute()
        except redis.RedisError as error:
            if isinstance(error, redis.BusyLoadingError) or str(error).startswith(NOT_APPLIED):
                self._refused += 1
            elif isinstance(error, redis.ConnectionError) or str(error).startswith("WRITETIMEOUT"):
                self._unknown.add(number)
            else:
                raise
            return False
        self.acknowledged.append(number)
        assert (length, applied) == (count, 1), f"transaction {number} got {length, applied, count}"
        assert 0 <= count - len(self.acknowledged) <= len(self._unknown), f"the counter is {count}, but {self}"
        return True

    def check_store(self, name: str, db: Database) -> None:
        """Check that a store has the acknowledged transactions in order, no refused one, and none twice or in part."""
        listed = [*map(int, db.sequence(self._list.encode()))]
        certain = [number for number in listed if number not in self._unknown]
        assert certain == self.acknowledged, f"{name} differs in order or in {set(certain) ^ set(self.acknowledged)}"
        applied = {int(number): int(times) for number, times in db.map(self._hash.encode()).items()}
        assert applied == dict.fromkeys(listed, 1), f"{name} has a doubled or partial transaction"
        assert int(db[self._count.encode()]) == len(listed) == len(applied), f"{name} has a wrong counter"
