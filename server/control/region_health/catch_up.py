"""What others had when this node met them, and whether all of it is here: until then it has yet to catch up.

Each hello says how far its sender has every log, also those of nodes that this one can't reach. It has caught up with
the sender once it has come as far itself. What nobody sends it, since whoever wrote it is out of reach, others hold all
the same: then this node compares what it holds with theirs, which brings it what it lacks.

Vectors say what a node should hold, digests what it does: one whose region was down compares these, too (`Agreement`).
"""

import logging
from collections.abc import Callable, Mapping
from typing import Final

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.replicator.repair.repairs import Repairs
from everwrite.server.replication.replicator.replication import Replicator

__all__ = ["Agreement", "Arrears"]

logger = logging.getLogger("everwrite.health")

# What hasn't come any further for so long nobody sends.
STUCK_SECONDS: Final = 5.0
# Others may be unable to compare, as with a full disk: that mustn't keep a region out of service for ever.
PATIENCE_SECONDS: Final = 120.0
PASSES_MAX: Final = 4

# Begins a comparison with all others, of `Filling.catching_up`. False: it can't now.
Compare = Callable[[], bool]


class Arrears:
    """The writes that other nodes had when this node met them, and that it still has to receive."""

    def __init__(self, store: Database, replicator: Replicator, compare: Compare) -> None:
        self._store = store
        self._replicator = replicator
        self._compare = compare
        # The connections of which all is here that their hellos have told, and what comparisons have brought.
        self._level: set[int] = set()
        self._brought: dict[int, int] = {}
        # How far what is missing has come, and since when; what a comparison is to bring, by who has it.
        self._come: dict[int, int] = {}
        self._come_at = 0.0
        self._awaited: dict[str, Mapping[int, int]] = {}
        self._repeated = False

    def look(self, now: float) -> tuple[str, ...]:
        """See to it that this node gets what it lacks; the regions in which that was written."""
        self._note_compared(now)
        missing = self._missing()
        wanted = merge(*missing.values())
        applied = self._store.applied
        come = {origin: applied.get(origin, 0) for origin in wanted}
        peers = self._replicator.peers
        # A resync moves no position before its end.
        resyncs = any(peer.receiver is not None and peer.receiver.resyncing for peer in peers)
        if come != self._come or resyncs:
            self._come, self._come_at = come, now
        senders = {peer.origin for peer in peers if peer.receiver is not None}
        stuck = now - self._come_at >= STUCK_SECONDS and any(origin not in senders for origin in wanted)
        if stuck and not self._awaited and self._compare():
            self._awaited = missing
        names = origin_names(self._store) if wanted else {}
        return tuple(sorted({names[origin][0] if origin in names else "another region" for origin in wanted}))

    def _missing(self) -> dict[str, Mapping[int, int]]:
        """By region, how far its nodes had logs of which this node has less."""
        # Only those that this node follows can be compared with. For the others their gateway here waits.
        links = [(peer, peer.receiver) for peer in self._replicator.peers]
        hellos = {
            link.session.connection: (peer, link.session.hello.applied)
            for peer, link in links
            if link is not None and link.session.hello is not None
        }
        self._level &= hellos.keys()
        applied, missing = self._store.applied, dict[str, Mapping[int, int]]()
        for connection in hellos.keys() - self._level:
            peer, told = hellos[connection]
            lacks = {
                origin: timestamp
                for origin, timestamp in told.items()
                if max(applied.get(origin, 0), self._brought.get(origin, 0)) < timestamp
                and origin != self._store.origin
            }
            if lacks:
                missing[peer.region] = merge(missing.get(peer.region, {}), lacks)
            else:
                self._level.add(connection)
        return missing

    def _note_compared(self, now: float) -> None:
        """Once a comparison is over, what those had with whom it was made is here."""
        comparison = self._replicator.filling.catching_up
        if not self._awaited or comparison.running:
            return
        incomplete = comparison.broken_off() | comparison.cut_short
        self._awaited = {region: had for region, had in self._awaited.items() if region not in incomplete}
        # Neighbours that were compared first have yet to get what has come from the others.
        self._repeated = bool(self._awaited) and not self._repeated and self._compare()
        if not self._repeated:
            self._brought = merge(self._brought, *self._awaited.values())
            self._awaited, self._come_at = {}, now


class Agreement:
    """A comparison by Merkle digests with all others, each time that this node's region recovers.

    What differs is joined on the way. It is given up, with a warning, after PATIENCE_SECONDS in which no partition was
    finished and no awaited backlog advanced, or after PASSES_MAX passes. `compare` begins `comparison`.
    """

    def __init__(self, comparison: Repairs, compare: Compare) -> None:
        self._comparison = comparison
        self._compare = compare
        self._awaited = self._owed = self._begun = self._was_early = False
        self._passes = 0
        # How many partitions are left and how often jobs were postponed, and since when.
        self._progress = 0, 0
        self._progress_at = 0.0

    def look(self, now: float, *, awaited: bool, level: bool) -> bool:
        """See to the comparison; whether it is yet to end.

        `awaited`: the region counts as recovering for others. `level`: the logs have brought what they can.
        """
        if awaited != self._awaited:
            self._awaited = self._owed = awaited
            self._begun, self._was_early, self._passes, self._progress_at = False, False, 0, now
        if not self._owed:
            return False
        comparison = self._comparison
        if self._begun and comparison.running and not (level or self._was_early):
            # It began before the link with the backlog was up, and its scans would compete with that.
            comparison.cancel()
            self._begun, self._was_early, self._passes = False, True, self._passes - 1
        progress = comparison.left, comparison.postponed
        if progress != self._progress or not (level or self._begun):
            self._progress, self._progress_at = progress, now
        if self._begun and (result := comparison.result()) is not None:
            # Neighbours that were compared first have yet to get what has come from the others.
            again = bool(comparison.broken_off()) or (self._passes == 1 and result[1] > 0)
            self._begun, self._owed = False, again
        elif now - self._progress_at >= PATIENCE_SECONDS or (not self._begun and self._passes >= PASSES_MAX):
            logger.warning(
                "anti-entropy did not finish, and the region recovers without it; "
                "`everwrite repair` shows the failing peers [event=comparison_given_up]"
            )
            self._owed = False
        elif level and not self._begun:
            self._begun = self._compare()
            self._passes += self._begun
        return self._owed
