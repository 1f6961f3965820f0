"""The ledger of the store that a copied or restored directory used to be.

The copy is a new store, but has the old one's uncommitted writes, which its region may have voided since. It holds them
until the region's ledger says what became of them. It does not adopt their tenures: in a region that was restored as a
whole, sealing those would void the later writes that other regions have.
"""

from collections.abc import Callable

from everwrite.api.database import Database
from everwrite.server.replication.leadership.ledger import Ledger, Writes
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import former_stores

__all__ = ["FormerLedger"]


class FormerLedger:
    """The newest ledger with tenures among the earlier stores of the node `identity`. `load` reads one by store id.

    A copy that starts under another name has none, since it may be in another cluster.
    """

    def __init__(self, store: Database, identity: Identity, load: Callable[[int], Ledger]) -> None:
        self.store_id, self.ledger = 0, Ledger()
        self._applied = store.applied_dict()
        for store_id in former_stores(store, identity):
            if (ledger := load(store_id)).tenures:
                self.store_id, self.ledger = store_id, ledger
                break

    def held(self, current: Ledger) -> list[Writes]:
        """The uncommitted writes in the partitions for which `current` is empty or lags behind the former ledger."""
        undecided = 0
        for former, partitions in self.ledger.tenures.items():
            for tenure, mask in current.tenures.items():
                # An unknown leader is a later one, or of an unrelated cluster.
                is_later = tenure.start >= former.start or tenure.origin not in self._applied
                # If an earlier leader has outlasted the former one's start, the copy comes from a fork.
                if is_later or current.commit_position(tenure.origin, mask & partitions) > former.start:
                    partitions &= ~mask
            undecided |= partitions
        held = (each._replace(partitions=each.partitions & undecided) for each in self.ledger.uncommitted())
        return [each for each in held if each.partitions]
