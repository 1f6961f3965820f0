"""Both sides of fetching the key ranges that a node's damaged tables have lost. Sans-I/O.

The exchange has a connection of its own without a `Hello`, because the damaged store may not open.
docs/internals/protocols/repair.md has the protocol.
"""

import itertools
import math
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from everwrite.bindings.committed_view import CommittedView
from everwrite.crdt.horizons import Horizon
from everwrite.errors import LogCutError, PeerError, ProtocolError, StorageError, TooLargeError
from everwrite.integrity.table_repair import ALL_LEAVES, Copy, TableRepair, leaf_bitmap, leaves_of
from everwrite.server.common.placement.residency import name_keys
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.ring.redundancy import need_for
from everwrite.server.replication.protocol.session import Session
from everwrite.server.replication.protocol.wire.messages import Goodbye, Message, Refetch, Refetched

__all__ = ["LOG_TOO_SHORT", "RefetchSource", "ask_to_rebuild", "held_leaves", "refetch"]

LOG_TOO_SHORT = "this node's log does not bridge the difference between the two replicas"
# In place of the texts of errors that name a key: refusals reach the log and the cluster's status.
_TOO_LARGE = "the state of a key is too large"
_MALFORMED = "it has sent a malformed state"
_FIRST_USER_KEY = b"\x02"
SUSPENDED_SECONDS_MAX = 30.0  # how long a source keeps its view for a peer that has lost its connection


def held_leaves(ring: Ring | None, node: str) -> int:
    """The leaves that a node has to store, as a bit mask."""
    return ALL_LEAVES if ring is None else leaves_of(ring.holdings(node), ring.bits)


def ask_to_rebuild() -> Generator[Refetch, Message, str]:
    """Ask a neighbour whether this node may give up its store. Returns why not, or "". Raises `PeerError`."""
    return _expected((yield Refetch(b"", b"", b"", b""))).refused


def _horizon_of(answer: Refetched) -> Horizon:
    try:
        return Horizon(answer.horizon, answer.scopes)
    except ValueError as error:
        raise PeerError(f"the peer's horizon is malformed: {error}", cause="illegal_message") from None


def _expected(answer: Message) -> Refetched:
    if not isinstance(answer, Refetched):
        text = answer.message if isinstance(answer, Goodbye) else "it sent an unexpected message"
        raise PeerError(text, cause="illegal_message")
    return answer


def refetch(repair: TableRepair) -> Generator[Refetch, Message, str]:
    """Ask one peer for all that `repair` misses: yields requests, and is sent their answers.

    A request may be repeated on a new connection.
    Returns why the peer has left something out. Raises `PeerError`, `ClockDriftError` and `StorageError`.
    """
    reason = "it does not hold all of these partitions"
    for keys, leaves in repair.missing().items():
        for answered in itertools.count():
            answer = _expected((yield Refetch(*keys, leaf_bitmap(leaves), repair.placement, answered)))
            if answer.refused:
                reason = answer.refused
                break
            if answer.more and not answer.batch:
                continue
            copy = Copy(int.from_bytes(answer.leaves, "little") & leaves, answer.applied, _horizon_of(answer))
            if not repair.accepts(copy, user_keys=keys[1] > _FIRST_USER_KEY):
                return LOG_TOO_SHORT
            try:
                repair.add_states(answer.batch, copy)
            except (TooLargeError, ProtocolError) as error:
                return _TOO_LARGE if isinstance(error, TooLargeError) else _MALFORMED
            if not answer.more:
                shared = tuple((name, int.from_bytes(each, "little")) for name, each in answer.shared.items())
                repair.add_copy(keys, copy._replace(source=answer.source, shared=shared))
                if shared:
                    reason = f"its copy is unverified, and counts only with those of {', '.join(answer.shared)}"
                break
    return reason


@dataclass(slots=True)
class _Transfer:
    """One peer's view, the leaves that were filled when it began, and the range that is being sent."""

    view: CommittedView
    replay: Iterator[bytes]
    leaves: int
    unverified: int
    shared: dict[str, int]  # as in `Refetched`
    request: Refetch | None = None
    answers: Iterator[Refetched] | None = None
    last: Refetched | None = None  # the answer to `request`
    connection: int = -1
    expires_at: float = math.inf  # finite once `connection` is lost

    def continues(self, request: Refetch) -> bool:
        """Whether a request repeats the last one, or asks for its next answer."""
        return self.request in (request, replace(request, answered=request.answered - 1))


class RefetchSource:
    """Answers `Refetch` messages from a committed view of this node's store.

    `is_damaged()`: whether this node has a damaged table itself.
    """

    def __init__(self, membership: Membership, is_damaged: Callable[[], bool]) -> None:
        self.is_damaged = is_damaged
        self._membership = membership
        self._transfers: dict[Identity, _Transfer] = {}

    def answer(self, session: Session, request: Refetch) -> Refetched:
        """The next answer on a connection. Raises `PeerError` if the peer is of another cluster."""
        membership, peer = self._membership, session.identity
        if peer is None or peer.cluster != membership.identity.cluster:
            raise PeerError(f"{session.who} has a certificate of another cluster", cause="wrong_cluster")
        if membership.database is None or membership.ring is None or not membership.stores:
            return Refetched(False, refused="it stores no data")
        if not request.stop:
            return Refetched(False, refused=self._need_for(session.heard_at, peer, membership.ring))
        if request.stop > _FIRST_USER_KEY and (lacking := membership.residency.lacking(peer.region)):
            return Refetched(False, refused=f"it does not store {name_keys(lacking)}"[:1000])
        transfer = self._transfers.get(peer)
        resumes = transfer is not None and request.answered > 0 and transfer.continues(request)
        if transfer is None or not (resumes or transfer.connection == session.connection):
            self._end(peer)
            view = CommittedView(membership.database, b"")
            transfer = self._transfers[peer] = self._begin(view, peer, membership.ring)
        if transfer.answers is None or not transfer.continues(request):
            transfer.answers, transfer.last = self._answers(transfer, request, peer.region), None
        answer = transfer.last if resumes and transfer.request == request else None
        transfer.request, transfer.connection, transfer.expires_at = request, session.connection, math.inf
        try:
            if answer is None:
                answer = transfer.last = next(
                    transfer.answers, Refetched(False, refused="it has sent that range already")
                )
            screen = membership.residency.screen(peer.region)
            return replace(answer, batch=screen(answer.batch)) if screen and answer.batch else answer
        except (StorageError, LogCutError, TooLargeError) as error:
            self._end(peer)
            reason = _TOO_LARGE if isinstance(error, TooLargeError) else str(error).partition(";")[0][:900]
            return Refetched(False, refused=f"it cannot read them either ({reason})")

    def _need_for(self, now: float, peer: Identity, ring: Ring) -> str:
        """Why the region may need the store of `peer`. Empty if every quorum has a complete replica that is up."""
        membership = self._membership
        if peer.region != membership.identity.region:
            return "it is in another region"
        if peer != membership.identity and self.is_damaged():
            return RefusalText.DAMAGED_TOO.value
        return need_for(membership, now, peer.node, ring)

    def _begin(self, view: CommittedView, peer: Identity, ring: Ring) -> _Transfer:
        membership, rings = self._membership, self._membership.rings()
        filled, unverified = (leaves_of(each, ring.bits) for each in (membership.filled, membership.unverified))
        # Until its survey ends, a node may lack keys of other regions although its vector covers them.
        doubtful = unverified if membership.vouches or peer.region == membership.identity.region else filled
        if not {each.region for each in membership.peers if not each.former} <= rings.keys():
            filled &= ~doubtful
        # That survey may be waiting for the damaged node, which therefore asks the same replicas itself.
        shared = {
            f"{region}/{node}": doubtful & held_leaves(each, node)
            for region, each in rings.items()
            for node in each.data_nodes()
            if doubtful and (region, node) not in (peer[1:], membership.identity[1:])
        }
        return _Transfer(view, view.catch_up(), filled, unverified, shared)

    def _answers(self, transfer: _Transfer, request: Refetch, region: str) -> Iterator[Refetched]:
        for _ in transfer.replay:
            yield Refetched(True)
        applied, horizon, unfilled = transfer.view.extent()
        # The peer would have to pass these scopes, which it cannot while its store is closed.
        horizon = horizon.without(self._membership.residency.withheld(region))
        leaves = int.from_bytes(request.leaves, "little")
        shared = {}
        if request.stop > _FIRST_USER_KEY:
            leaves &= transfer.leaves & (~unfilled | transfer.unverified) if unfilled >= 0 else 0
            shared = {name: leaf_bitmap(each & leaves) for name, each in transfer.shared.items() if each & leaves}
        if not leaves or (leaves != ALL_LEAVES and request.placement != self._membership.placement.encode()):
            yield Refetched(False, refused="it has no complete copy of these partitions")
            return
        bitmap = leaf_bitmap(leaves)
        batches = transfer.view.range_batches(request.first, request.stop, bitmap)
        batch = next(batches)
        for following in batches:
            yield Refetched(True, batch, bitmap, applied, horizon.common, scopes=horizon.scopes)
            batch = following
        source = "/".join(self._membership.identity[1:])
        yield Refetched(False, batch, bitmap, applied, horizon.common, "", source, shared, horizon.scopes)

    def link_lost(self, now: float, connection: int) -> None:
        """Release the view of a connection, or keep it for a while if a range is unfinished."""
        for peer, transfer in list(self._transfers.items()):
            if transfer.connection != connection:
                continue
            transfer.expires_at = now + SUSPENDED_SECONDS_MAX
            if transfer.last is None or not transfer.last.more:
                self._end(peer)

    def expire(self, now: float) -> None:
        """Release the views of peers that have not come back."""
        for peer in [peer for peer, transfer in self._transfers.items() if transfer.expires_at <= now]:
            self._end(peer)

    def _end(self, peer: Identity) -> None:
        if (transfer := self._transfers.pop(peer, None)) is not None:
            transfer.answers = None  # the generator refers back to the transfer
            transfer.view.close()
