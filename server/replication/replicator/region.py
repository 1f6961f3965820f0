"""This node's region: who its replicas are, which of them take part in quorums, and the questions to them.

Sans-I/O; the replication machine drives it. The replicas are this node and, of the peers, those that are configured
with its region; once the region has a ring, the ring's data nodes.
"""

import logging
import math
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.errors import PeerError, ReadOnlyError
from everwrite.replica.repair.read_repair import Conversation
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.protocol.effects import Answered, Effect, Log, RegionChanged, SendFrame
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.position_waits import Awaited, PositionWaits
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.replicated_store import has_kept_log
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Answer, Ask
from everwrite.server.replication.replicator.replica_reads import ReadActions, RegionAsks

__all__ = ["Completeness", "Region"]

EVERYTHING: Final = (1 << 64) - 1


class Completeness:
    """Whether this node holds all that it has ever acknowledged to its region, so that its answers count.

    A new store, and one that may have lost the end of its log, doesn't. A write that a quorum has acknowledged
    is still with quorum - 1 of the others, so replicas - quorum + 1 others include one that has it: when so many
    have said in a hello how far they are, and this node has come as far, nothing is missing. That it was so is
    written down, as a system entry of the store: a restart that loses nothing doesn't have to begin again.
    """

    def __init__(self, store: Database, region: str, others: int) -> None:
        self.others = others
        self._store = store
        self._region = region
        self._told: dict[int, Mapping[int, int]] = {}
        self._name = b"replica/%012x" % store.store_id
        noted = store.system_get(self._name)
        origin = 0 if noted is None else msgspec.msgpack.decode(noted, type=int)
        kept = noted is not None and has_kept_log(store, origin)
        self.complete = others == 0 or kept
        # A clean stop vouches only for the origin that made it, so each run has to note its own.
        self._is_outdated = kept and origin != store.origin and store.predecessor.clean

    @property
    def needed(self) -> int:
        """Of how many others it has to know how far they are."""
        return self.others + 1 - quorum_of(self.others + 1) + 1 if self.others else 0

    def told(self, replica: int, applied: Mapping[int, int]) -> None:
        """A replica says how far it is: with each hello anew, since it, too, may have lost the end of a log."""
        self._told[replica] = dict(applied)

    def forget(self, replica: int) -> None:
        """It is none any more."""
        self._told.pop(replica, None)

    def check(self, committed: Mapping[int, int]) -> bool:
        """Look whether this node has caught up, given what is committed here; True when something was written."""
        if self._is_outdated:
            self.declare()
            return True
        if self.complete or len(self._told) < self.needed:
            return False
        # What other regions write isn't acknowledged here, and they may be out of reach. What this very process has
        # written it has, though it isn't in `committed` before something else is.
        names = origin_names(self._store)
        for applied in self._told.values():
            for origin, timestamp in applied.items():
                region = names[origin][0] if origin in names else self._region
                if region == self._region and origin != self._store.origin and committed.get(origin, 0) < timestamp:
                    return False
        self.declare()
        return True

    def declare(self) -> None:
        """Nothing is missing: write that down."""
        self._store.system_set(self._name, msgspec.msgpack.encode(self._store.origin))
        self.complete, self._is_outdated = True, False


class Region:
    """The replicas of this node's region, as `membership` knows them. `emit` takes effects.

    Invariants: a question goes only to a replica that is alive, and counts only when it has answered as a whole. A
    member keeps its number as long as it is one, and no other ever gets it.
    """

    def __init__(
        self,
        store: Database,
        membership: Membership,
        settings: ReplicationSettings,
        emit: Callable[[Effect], None],
    ) -> None:
        members, identity = membership.members(), membership.identity
        self._membership = membership
        self._filled = membership.complete
        self.completeness = Completeness(store, identity.region, len(members))
        self._store = store
        self._own = identity
        self._members = dict(enumerate(members))
        self._numbers = len(members)
        self._emit = emit
        self._asks = RegionAsks(settings)
        # Unfinished answers, by connection and token, each with the positions that it has named so far.
        self._conversations: dict[tuple[int, int], tuple[Conversation, dict[int, int]]] = {}
        self._positions: PositionWaits[Awaited] = PositionWaits()
        self._asked_whole = 0
        self._repairs = 0
        self.uncommitted = False  # something was joined that no commit covers yet
        self._shown: RegionChanged | None = None
        self._alive: frozenset[int] = frozenset()  # the replicas that were, then
        self._settings = settings
        self._event_at = math.inf
        self._suspicion_at = math.inf  # when the first of those that are alive is suspected, if it stays silent
        self._shown_of: list[object] = []
        self._suspects = False  # a member that is connected is silent: any message of it is a change

    @property
    def complete(self) -> bool:
        """Whether this node may count as a replica: it holds all that it has ever acknowledged."""
        filled = self._filled()
        return self.completeness.complete if filled is None else filled

    @property
    def steady(self) -> bool:
        """Whether batches change nothing here, and `Acknowledged` is all that an acknowledgement needs."""
        return not (self._suspects or self._asks or self._positions or self._asks.fillable) and self.complete

    # -- what the replicator drives ---------------------------------------------------------------

    def set_members(self, now: float, members: Collection[Peer]) -> None:
        """From now on these other nodes are the region's replicas. Who no longer is answers nothing any more."""
        gone = [number for number, peer in self._members.items() if peer not in members]
        for number in gone:
            del self._members[number]
            self.completeness.forget(number)
        for peer in members:
            if peer not in self._members.values():
                self._members[self._numbers] = peer
                self._numbers += 1
        self.completeness.others = len(self._members)
        for number in gone:
            self._forget_positions(number)
            self._take(self._asks.lost(now, number, self._available(now)))

    def ask(
        self, now: float, question: bytes, answers: int, deadline: float, replicas: Collection[str] | None = None
    ) -> int:
        """Begin to ask; see `Replicator.ask`."""
        among = None if replicas is None else {n for n, peer in self._members.items() if peer.node in replicas}
        token, step = self._asks.begin(now, question, answers, deadline, self._available(now), among)
        self._take(step)
        return token

    def cancel(self, token: int) -> None:
        """Forget a question."""
        self._asks.cancel(token)

    def told(self, peer: Peer, applied: Mapping[int, int]) -> None:
        """A peer says how far it is."""
        number = next((number for number, member in self._members.items() if member is peer), None)
        if number is not None:
            self.completeness.told(number, applied)

    def awaits(self, link: Receiver, answer: Answer) -> bool:
        """Whether an answer still counts for its question."""
        replica = self._replica_of(link)
        return replica is not None and self._asks.waits_for(answer.number, replica)

    def receive(self, now: float, link: Receiver, answer: Answer) -> None:
        """Take a piece of an answer: join what it brings. Raises what `join_piece` raises."""
        replica = self._replica_of(link)
        at = link.session.connection, answer.number
        if replica is None or not self._asks.waits_for(answer.number, replica):
            self._forget(at)
            return
        # Noted while it is joined: should that raise, the connection ends, and what it brought is forgotten with it.
        conversation, named = self._conversations.setdefault(at, (Conversation(recorded=True), {}))
        try:
            if answer.states:
                self._repairs += self._store.join_piece(answer.states, conversation)
                self.uncommitted = True
        except ReadOnlyError as error:
            self._emit(Log(logging.WARNING, "disk_full", f"cannot merge the reply to a quorum read: {error}"))
            self._forget(at)
            self._take(self._asks.refused(now, answer.number, replica, self._available(now)))
            return
        for origin, timestamp in answer.positions.items():
            named[origin] = max(timestamp, named.get(origin, 0))
        if answer.more:
            return
        del self._conversations[at]
        if not conversation.whole:
            self._store.forget_parts(conversation)
            raise PeerError(f"{link.session.who} ended an answer in the middle of a state", cause="illegal_message")
        sharded = self._membership.anywhere_sharded
        ahead = [origin for origin, timestamp in named.items() if self._store.applied.get(origin, 0) < timestamp]
        if not named or not (ahead or sharded):
            self._take(self._asks.answered(now, answer.number, replica))
        elif sharded and len(ahead) < len(named):
            # Come as far this node has, but what it doesn't hold may have been passed over on the way. If it wasn't,
            # its contexts say so now, and nothing of it is sent.
            self._asked_whole += 1
            self._send(answer.number, replica, self._store.renew_question(self._asks.question(answer.number)))
        else:
            self._positions.add(Awaited(answer.number, replica), named, now + self._settings.position_wait)

    def link_lost(self, now: float, link: Receiver) -> None:
        """A connection on which questions were asked is gone; call it before its peer forgets it."""
        replica = self._replica_of(link)
        for at in [at for at in self._conversations if at[0] == link.session.connection]:
            self._forget(at)
        if replica is not None:
            self._forget_positions(replica)
            others = [other for other in self._available(now) if other != replica]
            self._take(self._asks.lost(now, replica, others))

    def tick(self, now: float) -> None:
        """Do what is due."""
        self._notice_pause(now)
        if self._asks:
            self._take(self._asks.tick(now, self._available(now)))
        for token, replica in self._positions.expired(now):
            if self._asks.waits_for(token, replica):
                self._asked_whole += 1
                self._send(token, replica, self._asks.question(token))

    def next_time(self, now: float) -> float | None:
        """When `tick` is due, after `note_changes`; None: not before something happens."""
        # Suspicion is a change that nothing but time brings.
        times = [self._suspicion_at] if now < self._suspicion_at < math.inf else []
        if self._asks or self._positions:
            times += [at for at in (self._asks.next_time(), self._positions.next_time()) if at is not None]
        return min(times) if times else None

    def is_alive(self, now: float, peer: Peer) -> bool | None:
        """Whether a peer can take part in a quorum; None when it is no replica of the region."""
        return self._is_alive(now, peer) if peer in self._members.values() else None

    def check(self, committed: Mapping[int, int]) -> bool:
        """Look whether this node has got back what it may have lost; True when something was written."""
        return self._filled() is None and self.completeness.check(committed)

    def note_changes(self, now: float) -> None:
        """At the end of an event: say what has changed."""
        self._notice_pause(now)
        if self._positions:
            for token, replica in self._positions.reached(self._store.applied):
                self._take(self._asks.answered(now, token, replica))
        if self._asks.fillable:
            self._take(self._asks.fill(now, self._available(now)))
        self._suspicion_at, self._suspects = math.inf, False
        if not self._members and self._shown is not None and not self._shown.alive[1:]:
            return
        of: list[object] = [self.complete]
        for peer in self._members.values():
            at = self._suspected_at(peer)
            if at is not None and now < at < self._suspicion_at:
                self._suspicion_at = at
            self._suspects |= at is not None and at <= now
            of += (peer.node or peer.address, at is not None and now < at, peer.acked.get(self._store.origin, 0))
        if of != self._shown_of:
            self._shown_of = of
            self._show(now)

    def _show(self, now: float) -> None:
        others, origin = sorted(self._members.values(), key=_by_name), self._store.origin
        shown = RegionChanged(
            (self._own.node, *[str(peer.node or peer.address) for peer in others]),
            (True, *[self._is_alive(now, peer) for peer in others]),
            (EVERYTHING, *[peer.acked.get(origin, 0) for peer in others]),
            not self.complete,
        )
        if shown != self._shown:
            self._shown = shown
            self._emit(shown)
            alive = frozenset(self._available(now))
            for number in self._alive - alive:
                self._take(self._asks.suspected(now, number, alive))
            self._alive = alive

    def others_connected(self) -> frozenset[str]:
        """The names of the other nodes that could answer for a quorum, those that are only suspected included."""
        able = (peer for peer in self._members.values() if self._suspected_at(peer) is not None)
        return frozenset(peer.node for peer in able if peer.node is not None)

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        return {
            "region_replicas": len(self._members) + 1,
            "region_alive": self._shown.living if self._shown is not None else 1,
            "recovering": int(not self.complete),
            "asks": self._asks.asked,
            "asks_failed": self._asks.failed,
            "asks_under_way": len(self._asks),
            "asks_speculative": self._asks.speculative,
            "answers": self._asks.answers,
            "asks_for_states": self._asked_whole,
            "repairs": self._repairs,
        }

    # -- within -----------------------------------------------------------------------------------

    def _notice_pause(self, now: float) -> None:
        """This node's own heartbeats are events, too: where these are missing it was this node that stood still.

        Then what came meanwhile isn't read yet, and says nothing against who sent it.
        """
        pause, self._event_at = now - self._event_at, now
        if pause > 2 * self._settings.region_heartbeat_interval:
            for peer in self._members.values():
                if peer.receiver is not None:
                    peer.receiver.failure.excuse(now, pause)

    def _forget(self, at: tuple[int, int]) -> None:
        if at in self._conversations:
            self._store.forget_parts(self._conversations.pop(at)[0])

    def _forget_positions(self, replica: int) -> None:
        for awaited in [awaited for awaited in self._positions if awaited.replica == replica]:
            self._positions.remove(awaited)

    def _replica_of(self, link: Receiver) -> int | None:
        return next((number for number, peer in self._members.items() if peer.receiver is link), None)

    def _available(self, now: float) -> list[int]:
        return [number for number, peer in self._members.items() if self._is_alive(now, peer)]

    def _is_alive(self, now: float, peer: Peer) -> bool:
        at = self._suspected_at(peer)
        return at is not None and now < at

    def _suspected_at(self, peer: Peer) -> float | None:
        """Until when a peer that is connected both ways, and able to answer for a quorum, may stay silent.

        A node that is no replica itself is in no quorum with it, and nobody follows its log: it asks.
        """
        receiver = peer.receiver
        if receiver is None or not receiver.complete or (peer.sender is None and self._membership.stores):
            return None
        return None if receiver.session.state is State.CLOSED else receiver.failure.suspected_at()

    def _take(self, step: ReadActions) -> None:
        for token, replica in step.sends:
            self._send(token, replica)
        for token, received in step.over:
            self._emit(Answered(token, received))

    def _send(self, token: int, replica: int, again: bytes | None = None) -> None:
        """Send a replica a question, or a part of it `again`, to be answered with states whatever their size."""
        receiver = self._members[replica].receiver
        assert receiver is not None, "a replica that isn't connected was asked"
        session = receiver.session
        question = self._asks.question(token) if again is None else again
        frame = session.encode(Ask(token, question, again is not None))
        self._emit(SendFrame(session.connection, frame, urgent=True))


def _by_name(peer: Peer) -> str:
    return peer.node or ""
