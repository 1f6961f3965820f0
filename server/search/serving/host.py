"""The parts of a node that search uses."""

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from everwrite.server.commands.resp.decoding import decode
from everwrite.server.search.serving.permissions import KeysDenied

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from everwrite.api.database import Database
    from everwrite.server.commands.auth.directory import Directory
    from everwrite.server.replication.replicator.background_pace import BackgroundPace
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.homes.residency_gate import ResidencyGate
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote
    from everwrite.server.requests.scatter.fresh_listings import FreshListings
    from everwrite.server.requests.scatter.sweeps import Sweeps
    from everwrite.server.requests.sessions.causal_sessions import Sessions

__all__ = ["SearchHost"]


@dataclass(frozen=True, slots=True)
class SearchHost:
    """What search needs of its node.

    Attributes:
        foreign_stores: Gives the store ids of other regions' nodes.
        is_running: Tells whether the node has started, and is not stopping.
        is_finalized: Tells whether no node of release 0.6, which cannot stream a cursor, is in the cluster.
        has_caught_up: Tells whether the node is ready, apart from its indexes.
        review_leases: Announces a change of its willingness to lead.
        note_denial: Records that a client, as a user, was denied a key.
        index_bytes: The memory budget of all indexes.
    """

    store: Database
    frontend: Frontend
    directory: Directory
    coordination: Coordination
    remote: Remote
    listings: FreshListings
    sweeps: Sweeps
    sessions: Sessions
    residency: ResidencyGate
    pace: BackgroundPace
    foreign_stores: Callable[[], frozenset[int]]
    is_running: Callable[[], bool]
    is_finalized: Callable[[], bool]
    has_caught_up: Callable[[], bool]
    review_leases: Callable[[], None]
    note_denial: Callable[[Client, bytes, bytes], None]
    index_bytes: int
    timeout_seconds: float

    @contextmanager
    def logging_denials(self, client: Client) -> Iterator[None]:
        """Record a `KeysDenied` in the ACL log, and let it pass."""
        try:
            yield
        except KeysDenied as denial:
            self.note_denial(client, denial.user, denial.pattern)
            raise

    async def put_index(self, client: Client, number: int, name: bytes, expected: bytes, record: bytes) -> bytes | None:
        """Run EW.PUTINDEX. Returns None, or the record that is there instead of `expected`. Raises `CommandError`."""
        reply = await self.sweeps.write(client, [b"EW.PUTINDEX", b"%d" % number, name, expected, record])
        return decode(reply) if reply.startswith(b"$") else None
