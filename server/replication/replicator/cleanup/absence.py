"""Which nodes cannot have received recent writes, so that expiry need not wait for them. Sans-I/O.

A node can extend only a key that it has. If every other node reports that it has had no connection with it from before
a key's creation until after its expiry, it never had the key alive.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.stability import report_name
from everwrite.crdt.ttl.expiry_bound import ExpiryBound, expiry_bound
from everwrite.replica.store import clock_of, take_timestamp
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.system_entries import ReportEntry

__all__ = ["Absence", "Unseen"]


class Unseen(NamedTuple):
    """An expiry `bound` for the keys created after the timestamp `created_after`, which absent nodes have not seen."""

    bound: ExpiryBound
    created_after: int


class Absence:
    """Tracks since when this node has had no connection with other data nodes, which it names REGION/NODE."""

    def __init__(self, membership: Membership, peers: PeerTable) -> None:
        self._membership, self._peers = membership, peers
        self._since: dict[tuple[str, int], int] = {}
        self._found: tuple[object, object, list[tuple[str, int]]] = None, None, []  # by rings and links

    def _unlinked(self) -> list[tuple[str, int]]:
        """The nodes without a connection, with a count that tells one absence from the next."""
        own, rings = self._membership.identity, self._membership.rings()
        links = [(peer, peer.node, peer.retired, not (peer.sender or peer.receiver)) for peer in self._peers]
        if self._found[0] is rings and self._found[1] == links:
            return self._found[2]
        retired = {f"{region}/{node}": 0 for region, ring in rings.items() for node in ring.data_nodes()}
        retired.pop(f"{own.region}/{own.node}", None)
        for peer in self._peers:
            if peer.sender is not None or peer.receiver is not None:
                retired.pop(str(peer), None)
            elif str(peer) in retired:
                retired[str(peer)] += peer.retired
        self._found = rings, links, list(retired.items())
        return self._found[2]

    def observe(self, database: Database) -> None:
        """Note the absences that have begun or ended."""
        self._since = {each: self._since.get(each) or take_timestamp(database) for each in self._unlinked()}

    def interrupt(self, node: Identity | None) -> None:
        """Note that a node is given keys outside a replication link."""
        name = node and f"{node.region}/{node.node}"
        self._since = {each: since for each, since in self._since.items() if each[0] != name}

    def current(self) -> dict[str, int]:
        """For each absent node, a timestamp above all that this node has sent it."""
        return {each[0]: self._since[each] for each in self._unlinked() if each in self._since} if self._since else {}

    def unseen(self, database: Database, reporters: Mapping[str, int | None]) -> Unseen | None:
        """What can be removed without the nodes that are absent for all others. `reporters`: as of `Collection`."""
        absent, written = self.current(), {}
        left = dict(reporters)
        # A node that is connected to a present one is present.
        while absent and (present := left.keys() - absent.keys()):
            store = left.pop(min(present))
            if store is None or (report := database.system_write(report_name(store))) is None:
                return None
            written[store] = report
            theirs = msgspec.msgpack.decode(report[2], type=ReportEntry).absent or {}
            absent = {node: max(since, theirs[node]) for node, since in absent.items() if node in theirs}
        if not (absent and written and all(_is_minority(absent, ring) for ring in self._membership.rings().values())):
            return None
        if (bound := expiry_bound(database.origin, database.applied_dict(), database.wall_ms(), written)) is None:
            return None
        # A node that returns right after these reports may have a slower clock.
        return Unseen(bound._replace(before_ms=bound.before_ms - clock_of(database).drift_ms_max), max(absent.values()))


def _is_minority(absent: Iterable[str], ring: Ring) -> bool:
    """Whether the absent nodes are too few to lead a partition. Otherwise they may be serving the same keys."""
    nodes = {name.partition("/")[2] for name in absent if name.startswith(f"{ring.region}/")}
    sets = {each.current for each in ring.assignments} if nodes else ()
    return ring.target is None and all(2 * len(nodes.intersection(each)) < len(each) for each in sets)
