"""Redis clients that know only a name: they go where `everwrite dns` sends them, and carry their session tokens."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from typing import Final

import redis

from tests.cluster.name_server import resolve
from tests.cluster.processes import Lab, client

__all__ = ["DnsClients"]

CONNECTIONS: Final = 50
PAUSE_SECONDS: Final = 0.2
# How long a command waits for what its session has seen; a node would by itself for `request_timeout_ms`.
DEADLINE_MS: Final = 500


class DnsClients:
    """Each reads what its session has written last, and writes something new, again and again.

    `answered`: of each client, when that has succeeded. `counts`: sessions that began `anew`, since only a dead region
    had what they had seen, and reads that were `wrong`.
    """

    def __init__(self, lab: Lab, port: int, prefix: str) -> None:
        self.answered: list[list[float]] = [[] for _ in range(CONNECTIONS)]
        self.regions = [""] * CONNECTIONS
        self.acknowledged: list[bytes] = []
        self.counts: Counter[str] = Counter()
        self._lab, self._port, self._prefix = lab, port, prefix
        self._over = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Have them work; raises what has ended one of them."""
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            working = [pool.submit(self._work, number) for number in range(CONNECTIONS)]
            try:
                yield
            finally:
                self._over.set()
                for each in working:
                    each.result()

    def served(self, *, outside: str = "") -> bool:
        """Whether all have had an answer, the last one from another region than this."""
        return not {"", outside} & {*self.regions}

    def lost(self) -> int:
        """How many acknowledged writes are missing, over all regions."""
        return sum(each.mget(self.acknowledged).count(None) for each in self._lab.clients())

    def _work(self, number: int) -> None:
        keys = (f"{self._prefix}/{number}/{each}".encode() for each in count())
        token, last, region, kept_until = b"", None, "", 0.0
        while not self._over.wait(PAUSE_SECONDS / 4):
            if time.perf_counter() >= kept_until:
                region, ttl = resolve(self._port, self._lab.regions)
                kept_until = time.perf_counter() + ttl
            try:
                with closing(client(self._lab.port(region, node=number % self._lab.nodes))) as there:
                    there.execute_command("EW.DEADLINE", DEADLINE_MS, "EACH")
                    there.execute_command("EW.TOKEN", token)
                    while not self._over.is_set():
                        if last is not None and there.get(last) != last:
                            self.counts["wrong"] += 1
                        there.set(key := next(keys), key)
                        self.acknowledged.append(key)
                        token, last = there.execute_command("EW.TOKEN"), key
                        self.answered[number].append(time.perf_counter())
                        self.regions[number] = region
                        self._over.wait(PAUSE_SECONDS)
            except redis.RedisError as error:
                if str(error).startswith("BEHIND"):
                    token, last = b"", None
                    self.counts["anew"] += 1
