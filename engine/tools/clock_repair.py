"""Repairs stores whose timestamps are in the future because the wall clock was once ahead.

A peer accepts a timestamp up to one drift bound ahead of its own clock, which may be one drift bound ahead of ours. So
no store with a correct clock holds a timestamp beyond the *cutoff*, two drift bounds from now. The repair renumbers
those timestamps consecutively from the cutoff, in their order. The result is the history of a clock that stood still
at the cutoff: origins, causal contexts and what peers have applied all remain valid.

Stores that were ahead together have exchanged future timestamps and need the same renumbering.
"""

import os
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from everwrite.api.database import Database, open_database
from everwrite.crdt.clock import logical, physical_ms
from everwrite.errors import ConfigError
from everwrite.replica.identity import decode_identity
from everwrite.replica.restamp import Restamper
from everwrite.replica.store import clock_of

__all__ = ["ClockRepair", "repair_clock", "repair_stores"]


@dataclass(frozen=True)
class ClockRepair:
    """What was found in one store.

    `ahead_ms`: how far its clock was ahead of the wall clock, 0 if it needs no repair; `keys`: how many keys had
    future timestamps.
    """

    path: str
    ahead_ms: int
    keys: int


def repair_clock(
    *paths: str | os.PathLike[str],
    dry_run: bool = False,
    keep_expiry: bool = False,
    force: bool = False,
    max_clock_drift_ms: int = 500,
) -> list[ClockRepair]:
    """Move the future timestamps of closed stores back to the present, in place, and keep their data.

    The system clock must be correct. Name all stores that were ahead together in one call.
    `dry_run`: only report. `keep_expiry`: leave the expiry times that were computed from the wrong clock.
    `force`: accept future timestamps of stores that are not named, because these are gone for good.
    `max_clock_drift_ms`: the largest drift bound of any peer; the call waits that long after a repair.

    Raises ConfigError when a store has future timestamps of one that is not named, LockedError when a store is open,
    and StorageError. Each store is repaired completely or not at all.
    """
    with ExitStack() as stack:
        # Opening a copied directory gives it a new store id.
        former_ids = [_store_id(path) for path in paths]
        stores = [
            stack.enter_context(
                open_database(path, create=False, background=False, max_clock_drift_ms=max_clock_drift_ms)
            )
            for path in paths
        ]
        found = repair_stores(stores, dry_run=dry_run, keep_expiry=keep_expiry, force=force, former_ids=former_ids)
        if not dry_run and any(each.ahead_ms for each in found):
            # The new timestamps begin at the cutoff, which peers do not accept yet.
            time.sleep(max(0, max(clock_of(store).ahead_ms for store in stores) - max_clock_drift_ms) / 1000)
    return found


def repair_stores(
    stores: Sequence[Database],
    *,
    dry_run: bool = False,
    keep_expiry: bool = False,
    force: bool = False,
    former_ids: Iterable[int] = (),
) -> list[ClockRepair]:
    """As `repair_clock`, for stores that were opened with `background=False`. They must be closed afterwards."""
    if not stores:
        raise ConfigError("name at least one data directory to repair")
    now_ms = max(store.now_ms() for store in stores)
    cutoff = (now_ms + 2 * max(clock_of(store).drift_ms_max for store in stores)) << 16 | 0xFFFF
    restampers = [Restamper(store, cutoff) for store in stores]
    found = [
        ClockRepair(str(store.path), clock_of(store).ahead_ms, restamper.user_keys)
        for store, restamper in zip(stores, restampers, strict=True)
    ]
    if not force:
        named = {*former_ids, *(store.store_id for store in stores), *(store.identity.log_id for store in stores)}
        for store, restamper in zip(stores, restampers, strict=True):
            _check_origins(store, restamper.origins, named)
    if dry_run:
        return found

    future = sorted(set[int]().union(*(restamper.timestamps for restamper in restampers)))
    replacements = {timestamp: cutoff + rank for rank, timestamp in enumerate(future, 1)}

    def new_deadline(timestamp: int, deadline_ms: int) -> int:
        return deadline_ms if keep_expiry else _corrected_deadline(timestamp, deadline_ms, now_ms)

    needed = [restamper for restamper, each in zip(restampers, found, strict=True) if each.ahead_ms]
    # The commits are kept close together: an interruption between them leaves the stores with different numberings.
    for restamper in needed:
        restamper.rewrite(replacements, new_deadline, now_ms)
    for restamper in needed:
        restamper.commit()
    for restamper in needed:
        restamper.discard_old()
    return found


def _store_id(path: str | os.PathLike[str]) -> int:
    """The id that a closed store has persisted; 0 when it cannot be read, which opening the store explains."""
    file = Path(path, "IDENTITY")
    try:
        return decode_identity(file.read_bytes(), str(file)).store_id
    except OSError:
        return 0


def _check_origins(store: Database, origins: Iterable[int], named: Collection[int]) -> None:
    if others := sorted({origin >> 16 for origin in origins}.difference(named)):
        raise ConfigError(
            f"{store.path}: it has future timestamps of other stores ({', '.join(f'{each:012x}' for each in others)}); "
            "nothing was changed. Either this machine's clock is behind, or those stores were ahead too and their "
            "directories must be repaired in the same run. Use --force only if they are permanently lost"
        )


def _corrected_deadline(timestamp: int, deadline_ms: int, now_ms: int) -> int:
    """Restart a TTL that was counted from the wrong clock; keep an expiry time that came from the corrected one.

    After the correction timestamps stay in the future and advance only by their logical counter. So the wrong clock
    shows in a counter of 0 or, for further writes in the same millisecond, in a TTL of whole seconds.
    """
    ttl_ms = deadline_ms - physical_ms(timestamp)
    if ttl_ms > 0 and (logical(timestamp) == 0 or ttl_ms % 1000 == 0):
        return now_ms + ttl_ms
    return deadline_ms
