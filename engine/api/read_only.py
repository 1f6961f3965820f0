"""`everwrite.open(path, read_only=True)`: a store that follows its writer, on request or by a thread."""

import os
import threading
import weakref
from contextlib import suppress
from datetime import timedelta

from everwrite.api.database import Database
from everwrite.bindings.secondary import SecondaryStore
from everwrite.replica.options import number_of

__all__ = ["open_read_only"]


class _ReadOnlyDatabase(SecondaryStore, Database):
    """All of a database's reading, on a secondary store."""

    closed_event: threading.Event | None = None

    def close(self) -> None:
        """Also end the thread that refreshes it."""
        if self.closed_event is not None and not self.closing():
            self.closed_event.set()
        super().close()


def open_read_only(
    path: str | os.PathLike[str],
    refresh_ms: int | str | timedelta | None,
    *,
    block_cache_bytes: int | str,
    mapped_reads: bool,
) -> Database:
    """See `everwrite.open`."""
    seconds = None if refresh_ms is None else min(number_of("refresh_ms", refresh_ms, 1) / 1000, threading.TIMEOUT_MAX)
    store = _ReadOnlyDatabase(path, block_cache_bytes=block_cache_bytes, mapped_reads=mapped_reads)
    if seconds is not None:
        store.closed_event = threading.Event()
        arguments = weakref.ref(store), store.closed_event, seconds
        threading.Thread(target=_follow, args=arguments, name="everwrite-refresh", daemon=True).start()
    return store


def _follow(reference: weakref.ref[Database], closed: threading.Event, seconds: float) -> None:
    while not closed.wait(seconds) and (store := reference()) is not None:
        # The store keeps the exception, and its reads raise it until a refresh succeeds.
        with suppress(Exception):
            store.refresh()
        del store
