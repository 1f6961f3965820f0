"""Hands the writes that a new seal voids to the conflict journal, before they are rolled back. Sans-I/O.

A seal voids committed writes only if a replica has forgotten them, as after the restore of a disk snapshot. Those are
*lost*. The others are journalled too, because a node learns commit positions with a delay. If the seal is below
a commit position, those that may have been acknowledged meanwhile count as lost.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from everwrite.api.database import Database
from everwrite.bindings import access
from everwrite.bindings.contents import read_content
from everwrite.bindings.discarded import LOST, ROLLBACK, Discarded
from everwrite.errors import CorruptionError, LogCutError, StorageError
from everwrite.replica.exchange import contexts
from everwrite.replica.ordered_writes import OrderedWrites
from everwrite.replica.updated_keys import updated_keys
from everwrite.server.replication.leadership.ledger import Ledger, Writes, write_ranges
from everwrite.server.replication.protocol.effects import Effect, Log
from everwrite.util.quantities import plural

__all__ = ["VoidWrites"]

# The content of a larger collection is left out, because reading it blocks the node.
ELEMENTS_MAX: Final = {ROLLBACK: 10_000, LOST: 1_000_000}

# For each key, the timestamp of its last void write, and the range of that.
_Written = dict[bytes, tuple[int, Writes]]


class VoidWrites:
    """Reviews the seals that `ledger` gains from now on.

    The node sets `keep(rule, notes)`, which stores notes durably, and `refill(now, partitions)`.
    """

    def __init__(
        self, database: Database, writes: OrderedWrites, ledger: Ledger, emit: Callable[[Effect], None]
    ) -> None:
        self.keep: Callable[[str, Iterable[Discarded]], None] = lambda _rule, _notes: None
        self.refill: Callable[[float, Collection[int]], None]
        # The void ranges that wait for `preserve`, each with the position up to which it was committed.
        self.pending: list[tuple[Writes, int]] = []
        self.replicated = 0  # the highest position in this process's log that another replica has acknowledged
        self._database, self._writes, self._ledger, self._emit = database, writes, ledger, emit
        self._known = ledger.void()

    def note_seals(self) -> None:
        """Take the ledger's new seals, before it forgets their commit positions."""
        for writes in self._ledger.void_beyond(self._known):
            if self._database.applied_dict().get(writes.origin, 0) > writes.after:
                self.pending += self._ledger.committed_within(writes)
        self._known = self._ledger.void()

    def preserve(self, now: float, bits: int) -> None:
        """Journal the pending writes, and roll them back if any are lost. No flush may take them meanwhile.

        Raises StorageError; they then stay pending.
        """
        committed, uncommitted = list[Writes](), list[Writes]()
        undecided, doubtful, lost, stored = _Written(), _Written(), _Written(), _Written()
        for writes, position in self.pending:
            flushed = self._flushed(writes, bits)
            # Only committed writes are flushed.
            position = max([position, *(at for at, _ in (flushed or {}).values())])
            uncommitted.append(writes._replace(after=position))
            undecided |= (latest := self._unflushed(uncommitted[-1], bits))
            if position == writes.after:
                continue
            if writes.origin != self._database.origin or self.replicated > position:
                doubtful |= latest
            committed.append(writes._replace(upto=position))
            logged = {key: (at, writes) for key, (at, _) in self._unflushed(committed[-1], bits).items()}
            stored |= flushed or {}
            lost |= (flushed or {}) | logged
            # A follower may have got writes as key states, which a replay of the log would bring back.
            if flushed is None or writes.origin >> 16 != self._database.store_id:
                found = self._scan(writes, bits).items()
                stored |= {key: each for key, each in found if flushed is None or key in lost or key not in undecided}
        self._journal(ROLLBACK, {key: each for key, each in undecided.items() if key not in doubtful})
        self._journal(LOST, doubtful)
        if lost := stored | lost:
            if undecided:
                # The journal must get the committed values, not what uncommitted writes have made of them.
                self._writes.roll_back(write_ranges(uncommitted, bits), bits)
            self._journal(LOST, lost)
            if stored:
                self.refill(now, {self._database.placement.partition_of(key, bits) for key in stored})
            self._writes.roll_back(write_ranges(committed, bits), bits, stored)
        if lost := lost | doubtful:
            text = (
                f"the region went on without committed writes to {plural(len(lost), 'key')}, because a replica has "
                "lost data: see `everwrite conflicts list --rule lost`"
            )
            self._emit(Log(logging.ERROR, "writes_lost", text))
        self.pending = []

    def _unflushed(self, writes: Writes, bits: int) -> _Written:
        try:
            return self._logged(writes, bits, flushed=False)
        except (CorruptionError, LogCutError) as error:
            raise StorageError(f"cannot roll back the writes of a deposed leader: {error}") from error

    def _flushed(self, writes: Writes, bits: int) -> _Written | None:
        """None if the retained log cannot tell."""
        try:
            return self._logged(writes, bits, flushed=True)
        except (StorageError, LogCutError):
            return None

    def _logged(self, writes: Writes, bits: int, *, flushed: bool) -> _Written:
        found = self._writes.keys_written(write_ranges([writes], bits)[0], bits, flushed=flushed)
        return {key: (at, writes) for key, at in found.items()}

    def _scan(self, writes: Writes, bits: int) -> _Written:
        """The keys whose contexts end with one of `writes`. This reads all keys."""
        [(origin, after, upto, bitmap)], found = write_ranges([writes], bits), _Written()
        start: bytes | None = b""
        while start is not None:
            keys, start = updated_keys(self._database, {origin: after}, bitmap, bits, start)
            for key, context in zip(keys, contexts(self._database, keys), strict=True):
                if (at := context[origin]) & 1 and at <= upto:
                    # An even timestamp, so that the note's id differs from that of an uncommitted write.
                    found[key] = at - 1, writes
        return found

    def _journal(self, rule: str, written: Mapping[bytes, tuple[int, Writes]]) -> None:
        if not written:
            return
        try:
            self.keep(rule, (self._note(rule, key, at, writes) for key, (at, writes) in written.items()))
        except StorageError as error:
            # This stops the node, where the new leader's writes would overwrite the only copy.
            raise StorageError(f"cannot keep lost writes in the conflict journal: {error}") from error

    def _note(self, rule: str, key: bytes, at: int, writes: Writes) -> Discarded:
        """The key's current content as the loser, and the tenure that has sealed it as the winner."""
        database, ledger = self._database, self._ledger
        leaders = {each.start: each.origin for each in ledger.seals} | {t.start: t.origin for t in ledger.tenures}
        winner = leaders.get(writes.upto, 0), writes.upto
        note = Discarded(key, rule, "string", database.now_ms(), winner, (writes.origin, at), None, None)
        kind = access.kind(database, key)
        if kind not in ("none", "string") and access.cardinality(database, key, kind) > ELEMENTS_MAX[rule]:
            return note._replace(kind=kind)
        content = read_content(database, key, siblings=True)
        if content.kind in ("none", "string"):
            return note._replace(loser_value=content.elements[0][1] if content.elements else None)
        return note._replace(kind=content.kind, content=tuple(content.elements))
