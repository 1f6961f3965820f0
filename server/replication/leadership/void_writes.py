"""Journaling of void writes: copies them to the conflict journal before a new seal rolls them back.

Each is journaled under one of three rules:

    rollback    it was never acknowledged: the normal case after a failover
    lost        it was committed, but a voter has forgotten it, as after the restore of a disk snapshot
    doubtful    it is beyond the commit position that this node knows, but may have been acknowledged all the same

docs/internals/protocols/tenures.md has the conditions.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.bindings import access
from everwrite.bindings.contents import read_content
from everwrite.bindings.discarded import DOUBTFUL, LOST, ROLLBACK, Discarded
from everwrite.errors import CorruptionError, LogCutError, StorageError
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.replica.log.updated_keys import updated_keys
from everwrite.replica.repair.exchange import contexts
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.leadership.ledger import ENDLESS, Ledger, Writes, majority_position, write_ranges
from everwrite.server.replication.leadership.replica_sets import ReplicaSets, decode_mask, encode_mask
from everwrite.server.replication.protocol.effects import Effect, Log
from everwrite.server.replication.protocol.identity.ack_record import AckRecord
from everwrite.server.replication.protocol.wire.messages import LogPrefixes
from everwrite.util.quantities import plural

__all__ = ["KeepVoid", "VoidWrites"]

# The content of a larger collection is left out, because reading it blocks the node.
ELEMENTS_MAX: Final = {ROLLBACK: 10_000, DOUBTFUL: 1_000_000, LOST: 1_000_000}
_STATED: Final = b"uncommitted-states/%012x"

# For each key, the timestamp of its last void write, and the void range that includes it.
_Written = dict[bytes, tuple[int, Writes]]
KeepVoid = Callable[[str, Iterable[Discarded]], object]


class VoidWrites:
    """Reviews the seals that `ledger` gains from now on.

    `keep(rule, notes)` stores notes durably. `refill(now, partitions)` has partitions bootstrapped again.
    """

    def __init__(
        self,
        database: Database,
        writes: OrderedWrites,
        ledger: Ledger,
        acks: AckRecord,
        node: str,
        emit: Callable[[Effect], None],
        keep: KeepVoid,
        refill: Callable[[float, Set[int]], None],
    ) -> None:
        self._keep, self._refill = keep, refill
        # The void ranges that wait for `preserve`, each with the position up to which it was committed.
        self.pending: list[tuple[Writes, int]] = []
        self._acks, self._node = acks, node
        self._database, self._writes, self._ledger, self._emit = database, writes, ledger, emit
        self._known = ledger.void()  # the void ranges that were already reviewed
        # `_stated`: by origin and partitions, the newest uncommitted write from a key state or a backup. No log has it.
        self._stated = self._load_stated(database.store_id)

    def admit_states(self, uncommitted: LogPrefixes) -> bool:
        """Record the uncommitted writes in key states that are about to be joined. Raises StorageError.

        Returns False if some are already void, so that the states must be refused.
        """
        stated = {(origin, decode_mask(bitmap)): at for origin, at, bitmap in uncommitted}
        for writes in self._ledger.void():
            if _may_include(writes, {name: at for name, at in stated.items() if at <= writes.upto}):
                return False
        self._note_stated(stated)
        return True

    def inherit(self, store_id: int, uncommitted: Iterable[Writes], bits: int) -> None:
        """Record which `uncommitted` writes of a copied store no replay can remove. Raises StorageError.

        They came in key states, or a backup has flushed them.
        """
        applied, stated = self._database.applied_dict(), self._load_stated(store_id)
        for each in uncommitted:
            if applied.get(each.origin, 0) > each.after and self._flushed(each, bits) != {}:
                name = each.origin, each.partitions
                stated[name] = max(applied[each.origin], stated.get(name, 0))
        self._note_stated(stated)

    def _load_stated(self, store_id: int) -> dict[tuple[int, int], int]:
        stored = msgspec.msgpack.decode(self._database.system_get(_STATED % store_id) or b"\x90", type=LogPrefixes)
        return {(origin, decode_mask(bitmap)): at for origin, at, bitmap in stored}

    def _note_stated(self, stated: Mapping[tuple[int, int], int]) -> None:
        horizon = self._database.horizon
        kept = {name: at for name, at in self._stated.items() if at > horizon.get(name[0], 0)}
        kept |= {name: max(at, kept.get(name, 0)) for name, at in stated.items()}
        if kept != self._stated:
            entries = [(origin, at, encode_mask(mask)) for (origin, mask), at in kept.items()]
            self._database.system_set(_STATED % self._database.store_id, msgspec.msgpack.encode(entries), wait=False)
            self._stated = kept

    def note_seals(self) -> None:
        """Add the ledger's new seals to `pending`. Call it before the ledger forgets their commit positions."""
        for writes in self._ledger.void_beyond(self._known):
            is_applied = self._database.applied_dict().get(writes.origin, 0) > writes.after
            if is_applied or _may_include(writes, self._stated):
                self.pending += self._ledger.committed_within(writes)
        self._known = self._ledger.void()

    def preserve(self, now: float, ring: Ring) -> None:
        """Journal the pending writes, and roll them back if any are lost. No flush may take them meanwhile.

        Raises StorageError; they then stay pending.
        """
        committed, uncommitted, bits = list[Writes](), list[Writes](), ring.bits
        undecided = _Written()  # keys with void writes beyond the known commit position
        doubtful = _Written()  # those of them that may have been acknowledged
        lost_last = _Written()  # the same, where a voter is known to have lost data
        lost = _Written()  # keys with void writes up to the commit position
        # Keys whose void writes a replay of the log cannot undo, so that they are purged and bootstrapped again:
        stored = _Written()  # lost writes in table files or key states
        stated = _Written()  # uncommitted writes that came in key states
        for writes, position in self.pending:
            flushed = self._flushed(writes, bits)
            # Only committed writes are flushed.
            position = max([position, *(at for at, _ in (flushed or {}).values())])
            uncommitted.append(writes._replace(after=position))
            undecided |= (latest := self._unflushed(uncommitted[-1], bits))
            if partitions := _may_include(writes, self._stated):
                stated |= self._scan(writes._replace(partitions=partitions), bits)
            voter_lost_data = position > writes.after
            if latest:
                suspects = lost_last if voter_lost_data else doubtful
                for part in self._maybe_acknowledged(uncommitted[-1], ring, voter_lost_data=voter_lost_data):
                    suspects.update((key, latest[key]) for key in self._unflushed(part, bits))
            if not voter_lost_data:
                continue
            committed.append(writes._replace(upto=position))
            logged = {key: (at, writes) for key, (at, _) in self._unflushed(committed[-1], bits).items()}
            stored |= flushed or {}
            lost |= (flushed or {}) | logged
            # A follower may have got writes as key states, which a replay of the log would bring back.
            if flushed is None or writes.origin >> 16 != self._database.store_id:
                found = self._scan(writes, bits).items()
                stored |= {key: each for key, each in found if flushed is None or key in lost or key not in undecided}
        rolled_back = {key: each for key, each in undecided.items() if key not in doubtful and key not in lost_last}
        for rule, written in (ROLLBACK, rolled_back), (DOUBTFUL, doubtful), (LOST, lost_last):
            self.journal(rule, written)
        lost, purged = stored | lost, stored | stated
        if lost and undecided:
            # The journal must get the committed values, not what uncommitted writes have made of them.
            self._writes.roll_back(write_ranges(uncommitted, bits), bits)
        self.journal(LOST, lost)
        if purged:
            self._refill(now, {self._database.placement.partition_of(key, bits) for key in purged})
        if lost or purged:
            self._writes.roll_back(write_ranges(committed, bits), bits, purged)
        self.pending = []

    def _maybe_acknowledged(self, writes: Writes, ring: Ring, *, voter_lost_data: bool) -> list[Writes]:
        """The parts of void `writes` that clients may have had replies to."""
        voters = [each for each in self._ledger.voters if (each.origin, each.end) == (writes.origin, writes.upto)]
        if writes.origin >> 16 != self._database.store_id:
            # Their leader judges the writes that it still has.
            kept = 0 if voter_lost_data else min((each.kept for each in voters if each.kept), default=ENDLESS)
            found = [writes._replace(after=max(writes.after, kept))]
        else:
            # Only a voter that has restarted since a write can have forgotten it.
            restarted = max((each.started for each in voters), default=0)
            end = writes.upto if voter_lost_data else min(writes.upto, restarted)
            found = []
            for members, mask in ReplicaSets(ring).reads.items():
                held = (ENDLESS if node == self._node else self._acks.bound(writes.origin, node) for node in members)
                found.append(
                    writes._replace(upto=min(end, majority_position(held)), partitions=writes.partitions & mask)
                )
        return [each for each in found if each.after < each.upto and each.partitions]

    def _unflushed(self, writes: Writes, bits: int) -> _Written:
        """The keys with one of `writes` in the log since the last flush. Raises StorageError."""
        try:
            return self._logged(writes, bits, flushed=False)
        except (CorruptionError, LogCutError) as error:
            raise StorageError(f"cannot roll back the writes of a deposed leader: {error}") from error

    def _flushed(self, writes: Writes, bits: int) -> _Written | None:
        """The keys with one of `writes` in a table file; None if the retained log cannot tell."""
        try:
            return self._logged(writes, bits, flushed=True)
        except StorageError, LogCutError:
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
                # An odd timestamp marks an ordered write.
                if (at := context[origin]) & 1 and at <= upto:
                    # An even timestamp, so that the note's id differs from that of an uncommitted write.
                    found[key] = at - 1, writes
        return found

    def journal(self, rule: str, written: Mapping[bytes, tuple[int, Writes]]) -> None:
        """Keep the content of keys, each given with its last void write's timestamp and range. Raises StorageError."""
        if not written:
            return
        try:
            self._keep(rule, (self._note(rule, key, at, writes) for key, (at, writes) in written.items()))
        except StorageError as error:
            # This stops the node, where the new leader's writes would overwrite the only copy.
            raise StorageError(f"cannot keep lost writes in the conflict journal: {error}") from error
        if rule != ROLLBACK:
            text = (
                f"a new leader went on without writes to {plural(len(written), 'key')} that "
                f"{'were' if rule == LOST else 'may have been'} committed: see `everwrite conflicts list --rule {rule}`"
            )
            self._emit(Log(logging.ERROR if rule == LOST else logging.WARNING, f"writes_{rule}", text))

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


def _may_include(writes: Writes, stated: Mapping[tuple[int, int], int]) -> int:
    """The partitions in which `writes` begin before the `stated` positions."""
    found = 0
    for (origin, mask), at in stated.items():
        if origin == writes.origin and writes.after < at:
            found |= mask & writes.partitions
    return found
