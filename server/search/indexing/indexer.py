"""Keeps one index in step with the store.

A change only queues its key, whose current state is read later. So the order of changes does not matter, and after any
gap a scan makes the index right again. The scan reads only the keys whose version differs from the indexed one.
"""

import logging
from collections import deque
from collections.abc import Iterator
from itertools import chain
from typing import Final

from pyroaring import BitMap

from everwrite.server.search.indexing.documents import LOCAL
from everwrite.server.search.indexing.index import Index
from everwrite.server.search.indexing.source import Source
from everwrite.server.search.steps import Records, Steps

__all__ = ["Indexer", "Queue"]

logger = logging.getLogger("everwrite.search")

# Beyond that, a scan replaces a queue.
QUEUE_BYTES_MAX: Final = 64 << 20
_QUEUED_KEY_BYTES: Final = 100
_SMALL_QUEUE_KEYS: Final = 256
_UNMEASURED_BYTES_MAX: Final = 256 << 10
_LONGER_QUEUE_TURNS: Final = 8


class Queue:
    """A FIFO of distinct keys. `added` counts those that have entered it, and `handled` those that are indexed."""

    __slots__ = ("added", "handled", "keys", "order", "size_bytes")

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.order: deque[bytes] = deque()
        self.added = self.handled = self.size_bytes = 0

    def clear(self) -> None:
        """Leave the keys to a scan."""
        self.handled += len(self.order)
        self.keys, self.order, self.size_bytes = set(), deque(), 0


class Indexer:
    """Builds and updates `index`, beginning with the records of a `checkpoint` if there is one.

    Attributes:
        queues: The keys that have changed since they were indexed: in this region, and in the others.
        is_scanning: Whether any key may differ from its document, whatever the queues have.
        has_gap: Whether the scan may find changes, and does not only add fields.
        missing_fields: Those that FT.ALTER has added, until the scan has brought them to all documents.
        scanned: How many documents the current scan has passed.
        updates: How many documents it has read.
    """

    def __init__(self, source: Source, checkpoint: Records | None = None) -> None:
        self.source, self.index = source, Index(source.definition)
        self.queues = Queue(), Queue()
        self.missing_fields: frozenset[bytes] = frozenset()
        self.updates = self._measured_at = self._turn = 0
        self._reading: bytes | None = None
        self._task: Steps[None] | None = None
        self._restored: Index | None = None
        self.rescan()
        if checkpoint is not None:
            self._restored = Index(source.definition)
            self._task = self._restore(self._restored, checkpoint)

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory in use."""
        return (self._restored or self.index).size_bytes + sum(each.size_bytes for each in self.queues)

    @property
    def has_grown(self) -> bool:
        """Whether `size_bytes` may be far above the last result of `measure`."""
        return self._restored is not None or self.index.indexed_bytes > self._measured_at + _UNMEASURED_BYTES_MAX

    def measure(self) -> int:
        """Return `size_bytes`."""
        self._measured_at = self.index.indexed_bytes
        return self.size_bytes

    @property
    def queued(self) -> int:
        """How many changes wait."""
        local, remote = self.queues
        return local.added + remote.added - local.handled - remote.handled

    def stale_keys(self) -> Iterator[bytes]:
        """Unless it `is_scanning`, the only keys that may differ from their documents."""
        return chain(*[each.order for each in self.queues], () if self._reading is None else (self._reading,))

    def may_differ(self, key: bytes) -> bool:
        """Whether a key may have changed since it was indexed."""
        local, remote = self.queues
        return self.is_scanning or key in local.keys or key in remote.keys or key == self._reading

    # -- finding changes

    def rescan(self) -> None:
        """Assume that any key has changed."""
        for each in self.queues:
            each.clear()
        self.has_gap = True
        self._begin_scan()

    def extend(self, source: Source) -> None:
        """Adopt a definition that has further fields. Queries on the others go on."""
        self.missing_fields |= source.definition.fields.keys() - self.source.definition.fields.keys()
        self.source = source
        self.index.extend(source.definition)
        self._begin_scan()

    def _begin_scan(self) -> None:
        self.is_scanning, self.scanned = True, 0
        self._ranges = deque((prefix, prefix) for prefix in self.source.prefixes)
        self._page: deque[bytes] = deque()
        self._unseen: BitMap = self.index.live | self.index.failed

    def enqueue(self, key: bytes, which: int) -> bool:
        """Note a change in one of the `queues`. Returns whether that grew."""
        if key in (queue := self.queues[which]).keys:
            return False
        queue.keys.add(key)
        queue.order.append(key)
        queue.added += 1
        queue.size_bytes += _QUEUED_KEY_BYTES + len(key)
        if queue.size_bytes <= QUEUE_BYTES_MAX:
            return True
        self.rescan()
        return False

    def expire(self, now_ms: int) -> bool:
        """Remove or queue some documents whose TTL has run out. Returns False if there are none left."""
        index = self.index
        if due := index.next_expiry_ms <= now_ms:
            for doc, is_of_field in index.take_expired(now_ms):
                if is_of_field or self.may_differ(index.keys[doc]):
                    self.enqueue(index.keys[doc], LOCAL)
                else:
                    index.retire(index.keys[doc])
        return due

    # -- indexing

    def step(self, only: Queue | None = None) -> bool:
        """Index a queued key or a scanned one, or `only` one of this queue. Returns False if there is none.

        It can be repeated after an error.
        """
        if (task := self._task) is None:
            local, remote = self.queues
            shorter, longer = (local, remote) if len(local.order) < len(remote.order) else (remote, local)
            self._turn += 1
            # Bulk writes of one side must not slow down the other, but replication waits for the remote queue.
            queue = only or (shorter if shorter.order and self._turn % _LONGER_QUEUE_TURNS else longer)
            if self.is_scanning and only is None and (not queue.order or self._turn % 2):
                task = self._scan()
            elif not queue.order:
                return False
            else:
                task = self._dequeue(queue)
        self._task = None
        for _ in task:
            self._task = task
            break
        return True

    def _restore(self, restored: Index, checkpoint: Records) -> Steps[None]:
        try:
            yield from restored.restore(checkpoint)
        except Exception as error:  # a checkpoint is a cache
            logger.warning("an index is rebuilt, since its checkpoint is unusable: %r [event=index_rebuilt]", error)
        else:
            if self.source.definition is not restored.definition:
                restored.extend(self.source.definition)
            self.index = restored
            self.rescan()
        self._restored = None

    def _dequeue(self, queue: Queue) -> Steps[None]:
        # It leaves the queue first, so that a change between two steps queues it again.
        queue.keys.discard(key := queue.order.popleft())
        try:
            yield from self._refresh(key)
        except Exception:
            queue.keys.add(key)
            queue.order.appendleft(key)
            raise
        queue.size_bytes = max(queue.size_bytes - _QUEUED_KEY_BYTES - len(key), 0)
        queue.handled += 1
        if not queue.order and queue.added > _SMALL_QUEUE_KEYS:
            queue.keys.clear()  # a set does not shrink by itself

    def _scan(self) -> Steps[None]:
        index = self.index
        if page := self._page:
            yield from self._refresh(page[0])
            page.popleft()
            self.scanned += 1
        elif self._ranges:
            found, following = self.source.page(*self._ranges[0])
            for key, version in found:
                if (doc := index.ids.get(key)) is None or index.versions.values.item(doc) != version:
                    page.append(key)
                else:
                    self._unseen.discard(doc)
            self.scanned += len(found) - len(page)
            prefix = self._ranges.popleft()[0]
            if following is not None:
                self._ranges.appendleft((prefix, following))
        elif self._unseen:
            index.remove(index.keys[self._unseen.pop()])
            self.updates += 1
        else:
            self.is_scanning = self.has_gap = False
            self.missing_fields = frozenset()

    def _refresh(self, key: bytes) -> Steps[None]:
        self._reading, source = key, None
        try:
            while source is not self.source:
                found = yield from (source := self.source).read(key)
        finally:
            self._reading = None
        if self.is_scanning and (doc := self.index.ids.get(key)) is not None:
            self._unseen.discard(doc)
        self.updates += 1
        if found is None:
            self.index.remove(key)
        else:
            self.index.put(key, *found)
