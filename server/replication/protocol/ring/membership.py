"""The ring at a node: which one it goes by, whom it tells, and what follows for its links.

Sans-I/O; the replication machine drives it.

Invariants:
- A ring is on disk before anybody hears of it, and every link hears of it before anything that this node says there
  later: whoever gets an acknowledgement from here knows at least the ring that was in force when it was given.
- Epochs only rise.
"""

import logging
import random
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from everwrite.api.database import Database
from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import PeerError, ProtocolError, ReadOnlyError
from everwrite.replica.log.ordered_writes import has_ledger
from everwrite.server.common.placement.driver import MOVES_AT_ONCE, Driver, Request
from everwrite.server.common.placement.file import RingFile, decode_rings, encode_rings
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.region_paths import Topology
from everwrite.server.common.placement.register import Register
from everwrite.server.common.placement.ring import PARTITIONS, Ring, bitmap_of, partitions_in, quorum_of
from everwrite.server.replication.protocol.effects import Effect, Log, RingChanged, SendFrame
from everwrite.server.replication.protocol.peer import Peer, PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.residency import Residency
from everwrite.server.replication.protocol.ring.founding import Founding, supersedes
from everwrite.server.replication.protocol.ring.ring_recovery import RingTraces
from everwrite.server.replication.protocol.ring.vote_saves import VoteSaves
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Hello, Message, RingNews, RingState, RingVote
from everwrite.util.quantities import plural

__all__ = ["Link", "Membership", "NodeState", "RingSetup"]

Link = Receiver | Sender
_VOTED: Final = b"ring-voted/%012x"


@dataclass(frozen=True, slots=True)
class NodeState:
    """What a node of the region has said of itself: the epoch that it goes by, and what it holds and has filled."""

    epoch: int
    filled: frozenset[int]
    unverified: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class RingSetup:
    """How a node comes by its ring: `storage` has it from an earlier run; else `initial`, or, when that is None, what
    another node tells. `partitions` is the number of them in the whole cluster, `moves_at_once` how many may move.
    `lost`: what the store shows of the ring that it used, if that was not the first one and its file is missing.
    `version` keeps the cluster version. `founding`: the first ring if the region turns out to be new; the
    node then waits, and uses `initial` only to check the ring of a region that is not. `joins`: the cluster exists."""

    initial: Ring | None
    partitions: int = PARTITIONS
    storage: RingFile | None = None
    votes: RingFile | None = None
    database: Database | None = None
    moves_at_once: int = MOVES_AT_ONCE
    lost: RingTraces | None = None
    version: RingFile | None = None
    founding: Ring | None = None
    joins: bool = False


class Membership:
    """The rings that this node knows. `emit` takes effects, and `links` are the node's connections by number."""

    def __init__(
        self,
        identity: Identity,
        setup: RingSetup,
        peers: PeerTable,
        links: Mapping[int, Link],
        emit: Callable[[Effect], None],
        rng: random.Random,
        lacks_votes: Callable[[], bool] = bool,
    ) -> None:
        self.ring: Ring | None = None
        # Whether the region has leaders. One that has shrunk to a single node keeps them, to seal its tenures.
        self.leased = setup.database is not None and has_ledger(setup.database)
        self.filled: frozenset[int] = frozenset()
        self.states: dict[str, NodeState] = {}
        self.database: Final = setup.database
        self.identity: Final = identity
        self._partitions = setup.partitions
        self._storage = setup.storage
        self._initial = setup.initial
        self.lost: Final = setup.lost
        self.peers: Final = peers
        self._links = links
        self._emit = emit
        self.residency: Final = Residency(identity, setup.database, links, self.send)
        self._elsewhere: dict[str, Ring] = {}  # the rings of other regions
        # All of them, and whether any is sharded: looked at in each event.
        self.known_rings: Mapping[str, Ring] = {}
        self.anywhere_sharded = False  # whether in some region nobody relays what others have written
        # By way of which regions changes get to others, as all regions have it; None: as each node is configured.
        self.topology: Topology | None = None
        # Regions that were expelled: only nodes of theirs can bring their rings back.
        self.left_out: set[str] = set()
        # What isn't held any more, but isn't purged: it is to be handed off, or peers may still ask for states of it.
        self.leaving: frozenset[int] = frozenset()
        # Region and name of nodes that this one follows whoever else does: it has yet to compare everything with them.
        self.unmet: frozenset[tuple[str, str]] = frozenset()
        # Whether what lies behind this node's applied vector, of what it holds, is here if it is anywhere.
        self.vouches = False
        # What is told: `filled`, and what isn't held any more but is yet to be handed off.
        self._told: frozenset[int] = frozenset()
        self.unverified: frozenset[int] = (
            frozenset()
        )  # announced in `RingState`; see replicator/repair/horizon_trust.py
        self._complete: bool | None = None
        # The ring that filling goes by, and what is told of it: it must not be mistaken for one of a newer ring.
        self._followed: Ring | None = None
        self._unsaid = False  # one of these may be another than what was said last
        self._seen: Ring | None = None
        self._shown: tuple[int, frozenset[int]] | None = None
        stored = setup.storage.load() if setup.storage is not None else None
        for ring in decode_rings(stored) if stored is not None else ():
            self._keep(ring)
        self._founding: Founding | None = None
        if identity.region not in self.known_rings and setup.initial is not None and setup.founding is not None:
            self._founding = Founding(identity.node, setup.founding, setup.initial, (peer.region for peer in peers))
        elif stored is None and setup.initial is not None:
            self._keep(setup.initial)
        self.vote_saves: Final = VoteSaves(setup.votes, emit)
        votes = setup.votes.load() if setup.votes is not None else None
        # After a rollback, until the peers have told what this node may have voted for.
        self.lacks_votes: Final = lacks_votes
        self._register: Register[Ring] = Register(
            identity.node, votes, self._save_votes, self._send_vote, self._chosen, rng, lacks_votes
        )
        if votes is None and (forgotten := self._voted_epoch()):
            self._register.abstain(forgotten)
        self._driver = Driver(identity.node, self._register.propose, setup.moves_at_once)
        # The nodes of this region that vote on the cluster configuration.
        self.config_voters: Collection[str] = ()
        self._wake = True

    # -- what others ask --------------------------------------------------------------------------

    @property
    def sharded(self) -> bool:
        """Whether some data node of the region doesn't hold everything, so that nodes can't stand in for each other."""
        return self.ring is not None and self.ring.sharded

    @property
    def relays_logs(self) -> bool:
        """Whether every region can relay every log."""
        return not (self.anywhere_sharded or self.residency.active)

    @property
    def placement(self) -> PlacementRule:
        """The rule that maps keys to partitions, in every region."""
        return self.database.placement if self.database is not None else WHOLE_KEY

    def ring_of(self, region: str) -> Ring | None:
        """The ring of a region, as far as it is known."""
        return self.ring if region == self.identity.region else self._elsewhere.get(region)

    @property
    def stores(self) -> bool:
        """Whether this node is among those that hold keys, as far as it knows."""
        return self.ring is None or self.identity.node in self.ring.data_nodes()

    def rings(self) -> Mapping[str, Ring]:
        """The rings that are known, by region: the same object until one is another."""
        return self.known_rings

    def regions(self) -> set[str]:
        """All regions that a ring or a configured peer names, except the expelled ones."""
        return {self.identity.region, *self.known_rings, *({peer.region for peer in self.peers} - self.left_out)}

    def holders_of(self, key: bytes) -> list[tuple[str, str]]:
        """The region and name of every node that holds a key, as far as the rings are known."""
        return [
            (region, node)
            for region, ring in self.residency.regions_of([key], self.rings()).items()
            for node in ring.assignments[self.placement.partition_of(key, ring.bits)].current
        ]

    def enough_to_know(self, region: str) -> int:
        """How many other nodes of a region together hold all that any quorum there has acknowledged."""
        ring = self.ring_of(region)
        if ring is None:
            return 1
        nodes = len(ring.data_nodes())
        replicas = min(ring.replication_factor, nodes)
        return nodes - quorum_of(replicas) + 1 - (region == self.identity.region and self.stores)

    def members(self) -> list[Peer]:
        """The other replicas of the region."""
        names = self.ring.data_nodes() if self.ring is not None else ()
        return [peer for peer in self.peers if peer.region == self.identity.region and peer.node in names]

    def missing_links(self) -> list[str]:
        """The unconnected nodes of other sharded regions, as REGION/NODE. No neighbour has their logs in full."""
        sharded = {region: ring for region, ring in self.rings().items() if ring.sharded}
        if sharded.pop(self.identity.region, None) is None or not self.stores:
            return []
        authors = {f"{region}/{node}" for region, ring in sharded.items() for node in ring.data_nodes()}
        linked = {str(peer) for peer in self.peers if peer.receiver and peer.receiver.session.hello is not None}
        return sorted(authors - linked)

    def cache_nodes(self) -> tuple[str, ...]:
        """The nodes of the region that store nothing, sorted."""
        return self.ring.cache_nodes if self.ring is not None else ()

    def holdings(self) -> frozenset[int]:
        """The partitions that this node holds or is to be filled with."""
        return self.ring.holdings(self.identity.node) if self.ring is not None else frozenset()

    def wanted(self) -> bytes:
        """The bitmap of the partitions of which this node wants the changes; empty: all."""
        holdings = self.holdings()
        count = self.ring.partitions if self.ring is not None else self._partitions
        return b"" if len(holdings) == count else bitmap_of(holdings, count)

    def complete(self) -> bool | None:
        """Whether this node has what was ever acknowledged of the partitions of which it counts as a replica.

        None where the applied vector tells that: see `Completeness`.
        """
        return self._complete

    def quiet(self, regions: Iterable[str] = ()) -> bool:
        """Whether nothing moves in these regions (default: all), and no node of this region fills or hands off."""
        rings, ring = self.rings(), self.ring
        if ring is None or not {peer.region for peer in self.peers} <= rings.keys():
            return False
        if any(rings[each].target is not None or rings[each].moving() for each in regions or rings):
            return False
        there = self.heard() | set(ring.data_nodes())
        told = {name: state.filled for name, state in self.states.items() if name in there}
        return all(told.get(name) == ring.holdings(name) for name in ring.data_nodes()) and not any(
            filled - ring.holdings(name) for name, filled in told.items()
        )

    def configured_members(self) -> tuple[str, ...]:
        """The nodes of the own region by configuration, while that is what says who they are; empty afterwards."""
        by_configuration = self._initial is not None and self.ring is not None and self.ring.epoch == 1
        return self.peers.members(self.identity) if by_configuration or self._founding is not None else ()

    def greeting(self) -> tuple[tuple[str, ...], bytes, bytes]:
        """What a hello tells: the nodes of the region by configuration, the partitions wanted, the ring."""
        return self.configured_members(), self.wanted(), self.ring.encode() if self.ring is not None else b""

    # -- what the replicator drives ---------------------------------------------------------------

    def start(self) -> None:
        """Begin: know the peers that the rings name."""
        if self.ring is not None:
            self._register.follow(self.ring)
        for ring in (self.ring, *self._elsewhere.values()):
            if ring is not None:
                self._arrange_peers(ring)

    def greeted(self, now: float, link: Link, hello: Hello) -> None:
        """A hello was accepted, and this node's own is sent: take in its ring, tell what it doesn't say.

        Raises PeerError when the rings contradict each other.
        """
        for ring in self._elsewhere.values():
            self._tell_ring(link, ring)
        remembered = self._elsewhere.get(hello.region)
        if hello.members and not hello.ring and remembered is not None and remembered.epoch == 1:
            # Its region may have lost all disks, and must not begin with another first ring; see founding.py.
            self._send(link, RingNews(remembered.encode()))
        if hello.region == self.identity.region:
            # It may have been restarted, and have less than it said before. It says anew what it has.
            self.states[hello.node] = NodeState(0, frozenset())
        self._tell_state(link)
        if hello.ring:
            self._learn(now, link, hello.ring)
        if self._founding is not None:
            self._founding.greeted(now, hello)

    def handle(self, now: float, link: Link, message: Message) -> bool:
        """Take a message that is about rings; False when it isn't. Raises PeerError for one that can't be."""
        if isinstance(message, RingNews):
            self._learn(now, link, message.ring)
        elif isinstance(message, RingState):
            self._note_state(link, message)
        elif isinstance(message, RingVote):
            identity = link.session.identity
            if identity is not None and identity.region == self.identity.region:
                self._vote(now, link, identity.node, message.payload)
        else:
            return False
        return True

    def knows(self, document: bytes) -> bool:
        """Whether an encoded ring is the current one of its region."""
        return document in map(Ring.encode, self.rings().values())

    def adopt(self, now: float, ring: Ring) -> bool:
        """Go by a ring if it is newer than what is known of its region, and tell everyone; whether it was.

        Raises what saving it raises: then it isn't adopted.
        """
        known = self.ring_of(ring.region)
        if known is not None and ring.epoch <= known.epoch and not self._is_refounded(ring, known):
            return False
        if self._storage is not None:
            self._storage.save(encode_rings({**self.rings(), ring.region: ring}.values()))
        self._keep(ring)
        for link in self._links.values():
            # Who was dialled has got this node's hello; who has dialled gets it once its own is there.
            if isinstance(link, Receiver) or link.session.hello is not None:
                self._tell_ring(link, ring)
        self._arrange_peers(ring)
        if ring.region == self.identity.region:
            self._register.follow(ring)
            message = f"going by ring {ring.epoch} of region {ring.region}"
            self._emit(Log(logging.INFO, "ring", message, {"epoch": ring.epoch}))
        return True

    def leave_out(self, region: str) -> None:
        """Forget another region's ring, and its nodes, until one of these tells of it anew."""
        if region not in self.left_out:
            self.left_out.add(region)
            self._elsewhere.pop(region, None)
            self._note_rings()
            if self._storage is not None:
                # The configuration keeps the expulsion, so a restart repeats this.
                with suppress(ReadOnlyError):
                    self._storage.save(encode_rings(self.rings().values()))
            self.peers.leave_out(region)
            self._emit(
                Log(logging.WARNING, "expelled", f"region {region} was expelled: no node waits for it any more", {})
            )

    def tell_filled(self, ring: Ring, filled: frozenset[int], told: frozenset[int], complete: bool | None) -> None:
        """Filling goes by `ring`, has filled that much, and `told` is this together with what is to be handed off;
        `complete` is what `complete` says from now on."""
        self._followed, self.filled, self._told, self._complete = ring, filled, told, complete
        self._unsaid = True

    def request(self, change: Change) -> Request:
        """Ask for a change of the ring; whoever asks looks at the end of each event whether it is done."""
        self._wake = True
        return self._driver.request(change)

    def forget(self, request: Request) -> None:
        """Nobody waits for a change any more; what was proposed may be chosen all the same."""
        self._driver.forget(request)

    def link_changed(self) -> None:
        """A connection has come or gone."""
        self._wake = True

    def tick(self, now: float) -> None:
        """Do what is due. Raises what saving a ring raises."""
        if self._founding is not None and (due_at := self.next_time()) is not None and due_at <= now:
            self.adopt(now, self._founding.ring)
        self._register.tick(now)
        at = self._driver.next_time()
        self._wake |= at is not None and at <= now

    def next_time(self) -> float | None:
        """When `tick` has something to do; None: not before something happens."""
        if self._founding is not None:
            return self._founding.next_time(self.heard())
        one, other = self._register.next_time(), self._driver.next_time()
        return other if one is None else one if other is None else min(one, other)

    def note_changes(self, now: float, holds_moves: Callable[[float], bool]) -> bool:
        """At the end of an event: say what has changed, and drive a change of the ring on.

        `holds_moves(now)`: whether that change must not move partitions yet. Call `link_changed` when this ends.
        Whether the ring is another one now than the last time. Raises what saving it raises.
        """
        if self._unsaid and self._followed is not None:
            self._unsaid = False
            self._say(self._followed)
        if self._wake and self.ring is not None:
            self._wake = False
            states = self.states
            filled = {name: state.filled for name, state in states.items()}
            adopted = {name: state.epoch for name, state in states.items()}
            held, voters = holds_moves(now), self.config_voters
            self._driver.step(now, self.ring, filled, adopted, self.heard(), held=held, config_voters=voters)
        seen, self._seen = self._seen, self.ring
        return seen is not self.ring

    def _say(self, ring: Ring) -> None:
        state = NodeState(ring.epoch, self._told, self.unverified)
        if state != self.states.get(self.identity.node):
            self.states[self.identity.node] = state
            self._wake = True
            for link in self._links.values():
                if link.session.hello is not None:
                    self._tell_state(link)
        if self._shown != (ring.epoch, self.filled):
            self._shown = ring.epoch, self.filled
            self._emit(RingChanged(ring, self.filled))

    def heard(self) -> set[str]:
        """The nodes of the region that are connected both ways, and this one."""
        heard, region = {self.identity.node}, self.identity.region
        for peer in self.peers:
            link = peer.receiver if peer.region == region and peer.sender is not None else None
            if link is not None and link.session.hello is not None and peer.node is not None:
                heard.add(peer.node)
        return heard

    def _voted_epoch(self) -> int:
        """The highest epoch for which the store shows a vote. It reveals the loss of the vote file and its mirror."""
        store = self.database
        return 0 if store is None else int(store.system_get(_VOTED % store.store_id) or 0)

    def _save_votes(self, votes: bytes) -> None:
        self.vote_saves.save(votes)
        if (store := self.database) is not None and (epoch := self._register.bound_epoch) > self._voted_epoch():
            with suppress(ReadOnlyError):
                store.system_set(_VOTED % store.store_id, b"%d" % epoch, wait=False)

    def _send_vote(self, node: str, payload: bytes) -> None:
        if self.vote_saves.durable:
            self._send_saved_vote(node, payload)
        else:
            self.vote_saves.defer(lambda _now: self._send_saved_vote(node, payload))

    def _send_saved_vote(self, node: str, payload: bytes) -> None:
        for link in self._links.values():
            who = link.session.identity
            if link.session.hello is not None and who is not None and who[1:] == (self.identity.region, node):
                self._send(link, RingVote(payload))
                return

    def _vote(self, now: float, link: Link, node: str, payload: bytes) -> None:
        try:
            self._register.receive(now, node, payload)
        except ProtocolError as error:
            raise PeerError(f"{link.session.who} sent {error}", cause="bad_ring") from None

    def _chosen(self, now: float, ring: Ring) -> None:
        if self.vote_saves.durable:
            self.adopt(now, ring)
        else:
            # This node's own acceptance may be part of the majority.
            self.vote_saves.defer(lambda saved_at: self.adopt(saved_at, ring))

    def send(self, link: Link, frames: Iterable[bytes]) -> None:
        """Send frames on a link, in order with its stream. A receiver has no stream: its frames are control traffic."""
        for frame in frames:
            self._emit(SendFrame(link.session.connection, frame, urgent=isinstance(link, Receiver)))

    # -- within -----------------------------------------------------------------------------------

    def _keep(self, ring: Ring) -> None:
        if ring.region == self.identity.region:
            self.ring, self._founding = ring, None
            self.leased |= len(ring.nodes) > 1
        else:
            self._elsewhere[ring.region] = ring
        self._note_rings()

    def _note_rings(self) -> None:
        self.known_rings = {**self._elsewhere, **({self.ring.region: self.ring} if self.ring is not None else {})}
        self.anywhere_sharded = any(ring.sharded for ring in self.known_rings.values())

    def _learn(self, now: float, link: Link, document: bytes) -> None:
        # Every neighbour tells a ring: to look through it once is enough.
        if self.knows(document):
            return
        try:
            ring = Ring.decode(document)
        except ProtocolError as error:
            raise PeerError(f"{link.session.who} sent {error}", cause="bad_ring") from None
        if ring.region in self.left_out:
            if link.session.identity is None or link.session.identity.region != ring.region:
                return
            self.left_out.remove(ring.region)
        known = self.ring_of(ring.region)
        first = known is None and (ring.region, ring.epoch) == (self.identity.region, 1)
        if first and self.lost is not None and not self.lost.confirm(ring):
            raise PeerError(
                f"{link.session.who} uses the first ring of region {ring.region}, but this node's data was placed by "
                f"ring {self.lost.epoch}: start a node that has the ring, or run `everwrite ring recover`",
                cause="region_mismatch",
            )
        if first and self._founding is not None:
            known = self._founding.expected(ring)
        sender = link.session.identity
        if known is not None and supersedes(known, ring) and sender is not None and sender.region != ring.region:
            return  # the sender has yet to hear that the region was founded again
        differs = known is not None and known.epoch == ring.epoch and known.digest() != ring.digest()
        if known is not None and differs and not self._is_refounded(ring, known):
            raise PeerError(
                f"{link.session.who} uses another ring {ring.epoch} of region {ring.region} than this node: "
                f"{_shown(ring)} there, {_shown(known)} here; configure each node of a region with all the others as "
                "peers, and with the same partitions, replication_factor and spread",
                cause="region_mismatch",
            )
        if ring.partitions != self._partitions:
            raise PeerError(
                f"{link.session.who} divides keys into {ring.partitions} partitions, and this node into "
                f"{self._partitions}: configure the same number in the whole cluster",
                cause="region_mismatch",
            )
        self.adopt(now, ring)

    def _is_refounded(self, ring: Ring, known: Ring) -> bool:
        """Whether another region's `ring` replaces the `known` one of the same epoch; see founding.py."""
        return ring.region != self.identity.region and supersedes(ring, known)

    def _note_state(self, link: Link, message: RingState) -> None:
        identity = link.session.identity
        if identity is not None and identity.region == self.identity.region:
            filled, unverified = partitions_in(message.filled), partitions_in(message.unverified)
            self.states[identity.node] = NodeState(message.epoch, filled, unverified)
            self._wake = True

    def _tell_ring(self, link: Link, ring: Ring) -> None:
        identity = link.session.identity
        # Of its own region a node of another one need not be told: its neighbours do that first.
        if identity is not None and (ring.region == self.identity.region or ring.region != identity.region):
            self._send(link, RingNews(ring.encode()))

    def _tell_state(self, link: Link) -> None:
        identity, ring = link.session.identity, self._followed
        if ring is not None and identity is not None and identity.region == self.identity.region:
            unverified = bitmap_of(self.unverified, ring.partitions) if self.unverified else b""
            self._send(link, RingState(ring.epoch, bitmap_of(self._told, ring.partitions), unverified))

    def _arrange_peers(self, ring: Ring) -> None:
        own = self.identity
        self.peers.arrange(
            ring.region,
            {name: node.address for name, node in ring.nodes.items() if (ring.region, name) != (own.region, own.node)},
        )

    def _send(self, link: Link, message: Message) -> None:
        # Urgent, as answers are: nothing that is said later may get ahead of it.
        self._emit(SendFrame(link.session.connection, link.session.encode(message), urgent=True))


def _shown(ring: Ring) -> str:
    replicas = plural(ring.replication_factor, "replica")
    groups = ", in replica groups" if ring.grouped else ""
    return f"{', '.join(ring.data_nodes())} with {ring.partitions} partitions, {replicas} each{groups}"
