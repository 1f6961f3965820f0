"""Decides when a store compacts to return disk space. `compaction.pick_run` only bounds the number of tables."""

from __future__ import annotations

import errno
import logging
import time
from typing import TYPE_CHECKING

from everwrite.errors import StorageError
from everwrite.util.resources import out_of_descriptors

if TYPE_CHECKING:
    from everwrite.replica.store import Store

__all__ = ["Reclaimer"]

logger = logging.getLogger("everwrite")

CHECK_SECONDS = 3.0
# Sampling takes at most this share of the time, however slow the device or large the values.
SAMPLING_SHARE = 0.02
# A store that was written less between two checks is quiet.
QUIET_BYTES = 1 << 20
GARBAGE_BYTES_MIN = 4 << 20
# A busy store compacts when that frees as much as it writes.
BUSY_SHARE = 1 / 2
QUIET_SHARE = 1 / 4
RETRY_SECONDS = 60.0


class Reclaimer:
    """The state of one store's checks for garbage. Used by its compaction thread only."""

    def __init__(self) -> None:
        self._next_at = 0.0
        self._bytes_put = 0
        self._sampled: object = None

    def step(self, store: Store, now: float) -> None:
        """Check the store if that is due, and compact it if that pays. `now`: steady time in seconds."""
        if now < self._next_at or store.failed_with is not None:
            return
        self._next_at = now + CHECK_SECONDS
        try:
            self._check(store)
        except StorageError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) and not out_of_descriptors(error):
                raise
            # Writes do not depend on this compaction, so they go on.
            logger.warning("%s: disk space cannot be reclaimed: %s [event=reclaim_failed]", store.path, error)
            self._next_at, self._sampled = now + RETRY_SECONDS, None

    def _check(self, store: Store) -> None:
        numbers = store.statistics()
        quiet = numbers["bytes_put"] - self._bytes_put < QUIET_BYTES
        self._bytes_put = numbers["bytes_put"]
        store.trim_log(flush=quiet)
        state = quiet, store.key_horizons(), *(numbers[name] for name in ("bytes_put", "flushes", "compactions"))
        if state == self._sampled or numbers["table_bytes"] < GARBAGE_BYTES_MIN:
            return
        began = time.monotonic()
        garbage = store.estimate_garbage()
        self._next_at += max(0.0, (time.monotonic() - began) / SAMPLING_SHARE - CHECK_SECONDS)
        if quiet:
            wanted = QUIET_SHARE * numbers["table_bytes"]
        else:
            wanted = BUSY_SHARE * (numbers["table_bytes"] + numbers["memtable_bytes"])
        if garbage < max(wanted, GARBAGE_BYTES_MIN) or store.reclaim_space():
            self._sampled = state
