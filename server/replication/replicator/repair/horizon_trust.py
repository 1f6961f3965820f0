"""Decides where a garbage collection horizon proves that this node has an update. Sans-I/O.

Behind a horizon, a missing update counts as deleted. That is safe in a partition that the node held when it reported,
or has gained from such a replica. A fill after a lost disk leaves the partition *unverified* until the
next survey. So does a fill from unverified replicas. An unverified partition is also *lacking* unless one of its
sources was verified: it then may not have the stable writes, and does not replace their logs in the cut of a move.
"""

from collections.abc import Iterable, Set

from everwrite.server.common.placement.ring import Ring, bitmap_of, partitions_in
from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["HorizonTrust"]


class HorizonTrust:
    """Maintains `membership.unverified`, and the announced horizons by which the store lowers guards."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._database = membership.database
        self._trusted: set[int] = set()
        self.lacking: frozenset[int] = frozenset()  # of these, only the unverified ones count

    def note_filled(self, partitions: Iterable[int], gained: Set[int], sourced: Set[int]) -> set[int]:
        """Record completed fills. A ring change has caused those in `gained`; `sourced` ones had a verified source.

        Returns the partitions to mark as filled in the store. Marking makes the store's horizon apply to them.
        """
        filled, before = set(partitions), self._membership.unverified
        self.lacking, verified = (self.lacking | filled) - sourced, gained & sourced
        has_horizon = self._database is not None and bool(self._database.key_horizons())
        if has_horizon:
            # This store has kept its disk. A crash loses only the end of the log, which no horizon covers.
            verified = verified | (filled - gained - before)
        self._membership.unverified = (before | filled) - verified
        return filled & verified if has_horizon else filled

    def verify(self) -> None:
        """A survey has ended. Raises ReadOnlyError when the disk is full."""
        membership, database = self._membership, self._database
        if membership.ring is not None and (unmarked := membership.unverified & self._unfilled(membership.ring)):
            assert database is not None, "only a database has unfilled partitions"
            database.mark_filled(bitmap_of(unmarked, membership.ring.partitions), membership.ring.bits)
        membership.unverified = frozenset()

    def update(self, ring: Ring, filled: Set[int]) -> None:
        """Trust the horizons that counted this region's reports, if that is safe in all of the store's partitions."""
        if (database := self._database) is None:
            return
        # The store lowers no guards in the partitions that it has marked as unfilled.
        unsafe = (self._membership.holdings() - filled) | self._membership.unverified
        trusted = set()
        if not unsafe or unsafe <= self._unfilled(ring):
            trusted = {database.store_id, *(peer.origin >> 16 for peer in self._membership.members() if peer.origin)}
        if trusted != self._trusted:
            self._trusted = trusted
            database.trust_horizons(trusted)

    def _unfilled(self, ring: Ring) -> frozenset[int]:
        return partitions_in(self._database.unfilled_partitions(ring.bits) if self._database is not None else b"")
