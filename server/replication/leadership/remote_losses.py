"""Lost writes of other regions: those that this node has received, and that a seal there has voided since.

Only committed writes leave a region, so such a write was acknowledged and then lost. This node journals it, and holds
back its key's state until that region has overridden it. docs/internals/protocols/tenures.md has the rules.
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.bindings.discarded import LOST
from everwrite.bindings.overrides import key_positions
from everwrite.crdt.need import LateWrite
from everwrite.errors import LogCutError, ReadOnlyError, StorageError
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.leadership.ledger import Writes, write_ranges
from everwrite.server.replication.leadership.replica_sets import decode_mask, encode_mask
from everwrite.server.replication.leadership.void_writes import VoidWrites
from everwrite.server.replication.protocol.wire.messages import TenureNews

__all__ = ["RemoteLosses"]

# Held writes delay flushes and quorum reads here, so a silent region is awaited only this long.
HOLD_SECONDS: Final = 20.0
# How many log marks are kept, one for each review after writes: enough to reach past the cut of an ordinary failover.
LOG_MARKS: Final = 64
_STORED: Final = msgspec.msgpack.Decoder(list[tuple[str, int, int, int, bytes]])


class RemoteLosses:
    """Searches this node's log for the writes that other regions' seals void."""

    def __init__(
        self, database: Database, writes: OrderedWrites, void_writes: VoidWrites, ring_of: Callable[[str], Ring | None]
    ) -> None:
        self.watchers: list[Callable[[], object]] = []  # called when `pending` grows
        self.pending: dict[str, set[LateWrite]] = {}  # by region: the last lost write of each key, until its override
        self.held: list[Writes] = []  # the ranges that count as uncommitted, so that their keys' states stay here
        self._database, self._writes, self._void_writes, self._ring_of = database, writes, void_writes, ring_of
        self._searched: dict[str, dict[Writes, int]] = {}  # by region: how far the log was searched for each void range
        self._ranges: dict[str, list[Writes]] = {}  # by region: the void ranges of `pending`, with the same keys
        self._heard_at: dict[str, float] = {}  # by region; `HOLD_SECONDS` count from here
        # Recent log offsets with their applied vectors, at which a search can start.
        self._marks: deque[tuple[int, dict[int, int]]] = deque(maxlen=LOG_MARKS)
        self._user_changes = -1  # the store's count at the last mark
        self._name = b"remote-losses/%012x" % database.store_id
        # The void ranges with pending writes. Their keys are not stored, because system entries reach every region.
        self._open: set[tuple[str, Writes]] = set()
        for region, origin, after, upto, bitmap in _STORED.decode(database.system_get(self._name) or b"\x90"):
            whole = Writes(origin, after, upto, decode_mask(bitmap))
            self._open.add((region, whole))
            self._searched.setdefault(region, {})[whole] = after
        self._stored = set(self._open)  # `_open` as it was last saved

    def note_seals(self, now: float, region: str, news: TenureNews, forgotten: int) -> None:
        """Record the chosen seals of a region, and drop those that end before the timestamp `forgotten`."""
        horizon, self._heard_at[region] = self._database.horizon, now
        searched = {each: at for each, at in self._searched.get(region, {}).items() if each.upto >= forgotten}
        for seal, bitmap in news.seals:
            # A seal arrives before its region reports anything beyond the cut, so stable writes were reviewed.
            reviewed = max(seal.cut, horizon.get(seal.origin, 0))
            searched.setdefault(Writes(seal.origin, seal.cut, seal.end, decode_mask(bitmap)), reviewed)
        self._searched[region] = searched

    def note_overridden(self, now: float, region: str, writes: Iterable[LateWrite]) -> None:
        """Record that a region has dealt with some of its `pending` writes."""
        self.pending[region].difference_update(writes)
        self._heard_at[region] = now
        if not self.pending[region]:
            del self.pending[region], self._ranges[region]

    def review(self, now: float) -> bool:
        """Search the part of the log that is new. Returns whether `held` has changed."""
        for region, searched in self._searched.items():
            # After damage or a full journal the next review tries again.
            with suppress(StorageError, LogCutError):
                self._search(now, region, searched)
        if self._open or self._stored:
            with suppress(StorageError, ReadOnlyError):
                self._save()
        if self._user_changes != self._database.user_changes:
            self._user_changes = self._database.user_changes
            self._marks.append(self._writes.log_mark())
        awaited = [region for region in self._ranges if now < self._heard_at[region] + HOLD_SECONDS]
        before, self.held = self.held, [each for region in awaited for each in self._ranges[region]]
        return self.held != before

    def _save(self) -> None:
        """Store the void ranges that a restart would have to search again."""
        self._open = {
            (region, each)
            for region, each in self._open
            if region in self.pending or self._searched[region].get(each) == each.after
        }
        if self._open != self._stored:
            entries = [
                (region, w.origin, w.after, w.upto, encode_mask(w.partitions)) for region, w in sorted(self._open)
            ]
            self._database.system_set(self._name, msgspec.msgpack.encode(entries), wait=False)
            self._stored = set(self._open)

    def _search(self, now: float, region: str, searched: dict[Writes, int]) -> None:
        applied = self._database.applied
        due = {
            each: each._replace(after=at, upto=upto)
            for each, at in searched.items()
            if (upto := min(each.upto, applied.get(each.origin, 0))) > at
        }
        if not due or (ring := self._ring_of(region)) is None:
            return
        written = self._writes.keys_received(write_ranges(due.values(), ring.bits), ring.bits, self._marks)
        for whole, part in due.items():
            lost = {
                key: (at, whole)
                for (origin, key), at in written.items()
                if origin == part.origin
                and part.after < at <= part.upto
                and key_positions(self._database, key)[1].get(origin, 0) < at
            }
            if lost:
                self._void_writes.journal(LOST, lost)
                writes = (LateWrite(key, part.origin, at, b"", False) for key, (at, _) in lost.items())
                self.pending.setdefault(region, set()).update(writes)
                self._open.add((region, whole))
                # This region may be divided into other partitions.
                self._ranges.setdefault(region, []).append(whole._replace(partitions=-1))
                self._heard_at[region] = now
                for watcher in self.watchers:
                    watcher()
            searched[whole] = part.upto
