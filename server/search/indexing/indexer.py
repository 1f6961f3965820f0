"""Keeps one index in step with the store.

A change only queues its key, whose current state is read later. So the order and the origin of changes do not matter,
and after any gap a scan makes the index right again. The scan leaves unchanged documents as they are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from pyroaring import BitMap

from everwrite.server.search.indexing.index import Index
from everwrite.server.search.indexing.source import Source

__all__ = ["Indexer"]

# Beyond that, a scan replaces the queue.
QUEUE_BYTES_MAX: Final = 64 << 20
_QUEUED_KEY_BYTES: Final = 100


class Indexer:
    """Builds and updates `index`.

    Attributes:
        queued: The keys that have changed since they were indexed.
        handled: How many keys have left that queue, which is FIFO.
        scanned: How many documents the current scan has read.
        is_scanning: Whether the index is incomplete, whatever the queue has.
    """

    def __init__(self, source: Source) -> None:
        self.source, self.index = source, Index(source.definition)
        self.queued: set[bytes] = set()
        self._queue: deque[bytes] = deque()
        self.handled = 0
        self.rescan()

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory in use."""
        return self.index.size_bytes + self._queue_bytes

    def rescan(self) -> None:
        """Assume that any key has changed."""
        self.handled += len(self._queue)
        self._queue.clear()
        self.queued.clear()
        self.is_scanning, self.scanned, self._queue_bytes = True, 0, 0
        self._ranges = deque((prefix, prefix) for prefix in self.source.prefixes)
        self._page: deque[bytes] = deque()
        self._unseen: BitMap = self.index.live | self.index.failed

    def enqueue(self, keys: Iterable[bytes]) -> None:
        """Note that these keys have changed."""
        for key in keys:
            if key not in self.queued:
                self.queued.add(key)
                self._queue.append(key)
                self._queue_bytes += _QUEUED_KEY_BYTES + len(key)
        if self._queue_bytes > QUEUE_BYTES_MAX:
            self.rescan()

    def expire(self, now_ms: int) -> bool:
        """Queue some keys whose TTL has run out. Returns False if there are none left."""
        if due := self.index.next_expiry_ms <= now_ms:
            self.enqueue(self.index.take_expired(now_ms))
        return due

    def step(self) -> bool:
        """Index a queued key and a scanned one. Returns False if there is none. It can be repeated after an error."""
        busy = self.is_scanning or bool(self._queue)
        if self._queue:
            self._refresh(key := self._queue[0])
            self.queued.remove(self._queue.popleft())
            self._queue_bytes -= _QUEUED_KEY_BYTES + len(key)
            self.handled += 1
        if self.is_scanning:
            self._scan()
        return busy

    def _scan(self) -> None:
        if self._page:
            self._refresh(self._page[0])
            self._page.popleft()
            self.scanned += 1
        elif self._ranges:
            keys, following = self.source.page(*self._ranges[0])
            self._page += keys
            prefix = self._ranges.popleft()[0]
            if following is not None:
                self._ranges.appendleft((prefix, following))
        elif self._unseen:
            self.index.remove(self.index.keys[self._unseen.pop()])
        else:
            self.is_scanning = False

    def _refresh(self, key: bytes) -> None:
        found = self.source.read(key)
        if self.is_scanning and (doc := self.index.ids.get(key)) is not None:
            self._unseen.discard(doc)
        if found is None:
            self.index.remove(key)
        else:
            self.index.put(key, *found)
