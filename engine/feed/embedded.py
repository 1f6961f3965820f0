"""The change feed of an embedded store."""

import time
from typing import Final

from everwrite.crdt.database_keys import DATABASES, database_number, database_prefix
from everwrite.errors import CursorExpiredError
from everwrite.feed.consumer import ChangeFeed, Fetched
from everwrite.feed.cursor import Selection, Shard, SnapshotMode, decode_cursor, encode_cursor, join_shards
from everwrite.feed.progress import lost_origins, rewound, starting_shard, starts_with_snapshot, with_markers
from everwrite.feed.reader import FeedReader
from everwrite.replica.store import Store

__all__ = ["watch"]

# An idle feed looks at the log's end at this interval, so that writers pay nothing for being watched.
POLL_SECONDS: Final = 0.01


def watch(store: Store, selection: Selection, cursor: str, snapshot: SnapshotMode) -> ChangeFeed:
    """See `Database.watch`."""
    fetch = _Source(store, selection, snapshot).fetch
    return ChangeFeed(fetch, cursor, fetch(cursor, 0.0))


class _Source:
    def __init__(self, store: Store, selection: Selection, snapshot: SnapshotMode) -> None:
        if selection.database and not database_number(selection.database):
            raise ValueError(f"a database has a number from 0 to {DATABASES - 1}, not {selection.database}")
        database_prefix(selection.database)  # raises ValueError
        self._store = store
        self._reader = FeedReader(store)
        self._selection = selection
        self._snapshot = snapshot

    def fetch(self, cursor: str, seconds: float) -> Fetched:
        if not cursor:
            return self._start(snapshot=starts_with_snapshot(self._snapshot))
        shards = decode_cursor(cursor)
        try:
            return self._read(join_shards(shards, b"") if shards[0].partitions else shards[0], seconds)
        except CursorExpiredError:
            if self._snapshot != "when_needed":
                raise
            return self._start()

    def _start(self, *, snapshot: bool = True) -> Fetched:
        before = starting_shard(snapshot=snapshot)
        shard = self._reader.begin(before)
        events = with_markers([before], [shard], [], rewind=False)
        return Fetched(events, encode_cursor([shard]), not self._reader.has_more(shard))

    def _read(self, before: Shard, seconds: float) -> Fetched:
        reader, shard, rewind = self._reader, before, False
        if not reader.is_located(shard):
            applied = self._store.applied_dict()
            rewind = bool(lost_origins(shard, applied))
            if rewind and self._snapshot != "never":
                return self._start()
            shard = reader.locate(rewound(shard, applied))
        deadline = time.monotonic() + seconds
        while not (rewind or reader.has_more(shard) or self._store.closing()) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        events, shard, _ = reader.read(shard, self._selection, {})
        if events and reader.committed < reader.end:
            self._store.commit_log()
        events = with_markers([before], [shard], events, rewind=rewind)
        return Fetched(events, encode_cursor([shard]), not reader.has_more(shard))
