"""The reconciliations that a node has under way with its peers, as the side that asks and as the side that answers.

Sans-I/O; scheduler.py decides with whom and about what. The messages of a reconciliation are those of the engine
(docs/internals/protocols/reconcile.md), carried by `Reconcile` and `Reconciling`.

Invariants:
- At most one a peer as the side that asks, and one a connection as the side that answers; each has at most one message
  under way, so that memory is bounded.
- What takes long is done in portions, one in `STEP_INTERVAL` whatever else happens, so that requests and heartbeats
  get their turn in between and have most of the time; fewer while requests are slow, and more while there are
  none (`pace`).
- What is sent and received, both sides together, is at most `reconcile_bytes_per_second` on the average. Up to
  `BURST_SECONDS` of unused budget is saved, so that scans and round trips do not count on top of the limit.
- What is sent to a peer takes at most `REPAIRS_SHARE` of `link_bytes_per_second`, and the log gets that much less.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from everwrite import reconcile
from everwrite.api import reconcile_messages
from everwrite.api.reconciled import Reconciled
from everwrite.crdt.clock import merge
from everwrite.errors import PeerError, ReadOnlyError, StorageError
from everwrite.server.common.placement.ring import partitions_in
from everwrite.server.replication.leadership.commit_gate import Awaited
from everwrite.server.replication.leadership.machine import Leases
from everwrite.server.replication.leadership.replica_sets import encode_mask
from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.protocol.catchup.committed_states import HOLD_SECONDS
from everwrite.server.replication.protocol.effects import Effect, Log, SendFrame
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import REPAIRS_SHARE, Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import LogPrefixes, Reconcile, Reconciling
from everwrite.server.replication.replicator.background_pace import STEP_INTERVAL, BackgroundPace
from everwrite.server.replication.replicator.repair.backlog_waits import resync_batches
from everwrite.storage.checked_table import is_damage

__all__ = ["MustStop", "Reconciliations"]

# A peer that is there and doesn't answer for so long has forgotten the question; it may have to look at all its keys.
ANSWER_SECONDS: Final = 600.0
BURST_SECONDS: Final = 1.0
COMMIT_INTERVAL: Final = 0.01
UNSEALABLE_SECONDS: Final = 0.1

Done = Callable[[float, Reconciled | None], None]
# Whether a conversation must end unfinished, given the time, its link and the last answer.
MustStop = Callable[[float, Receiver, Reconciling], bool]


@dataclass(slots=True)
class _Asking:
    number: int
    link: Receiver
    initiator: reconcile.Initiator
    done: Done
    deadline: float
    thorough: bool
    partitions: bytes
    ahead: bool
    must_stop: MustStop
    prefixes: LogPrefixes | None = None  # the peer's, when the conversation began


@dataclass(frozen=True, slots=True)
class _Answering:
    number: int
    partitions: bytes
    responder: reconcile.Responder


@dataclass(slots=True)
class _Work:
    """What is done in portions: `done` gets what comes out, and whether that is anything."""

    link: Receiver | Sender
    number: int
    portions: Generator[None, None, bytes | None]
    done: Callable[[float, bytes | None, bool, LogPrefixes], None]
    began: float


@dataclass(slots=True)
class _Waiting:
    """A question that is answered once this node is far enough."""

    link: Sender
    question: Reconcile
    deadline: float


class Reconciliations:
    """The running reconciliations of a node.

    A node without a database cannot reconcile. `guard` runs an action whose errors end a link. `done` gets the result
    of a reconciliation, or None if it was not finished.
    """

    def __init__(
        self,
        membership: Membership,
        leases: Leases,
        tenures: Tenures | None,
        settings: ReplicationSettings,
        emit: Callable[[Effect], None],
        guard: Callable[[float, Receiver | Sender, Callable[[], None]], None],
    ) -> None:
        self.pace = BackgroundPace()
        self.finished = 0
        self.unfinished = 0
        self.answered = 0
        self.refused = 0
        self.bytes = 0
        self.keys = 0
        self.uncommitted = False  # something was joined that no commit covers yet
        self.ahead: dict[int, int] = {}  # the transaction positions of the states that have bypassed the `StateGate`
        self._membership, self._store, self._peers = membership, membership.database, membership.peers
        self._leases, self._tenures = leases, tenures
        self._settings = settings
        self._emit = emit
        self._guard = guard
        self._asking: dict[str, _Asking] = {}
        self._answering: dict[int, _Answering] = {}
        self._waiting: dict[int, _Waiting] = {}
        self._working: deque[_Work] = deque()
        self._uncommitted: list[tuple[_Work, bytes, Awaited]] = []
        self._look_at = 0.0  # at these
        self._work_at = float("-inf")  # no portion before that
        self._outgoing: deque[tuple[Receiver | Sender, Reconcile | Reconciling]] = deque()
        self._free_at = float("-inf")
        self._link_free_at: dict[Identity | None, float] = {}
        self._next_number = 1

    def __len__(self) -> int:
        return len(self._asking)

    def asks(self, node: str) -> bool:
        """Whether this node asks a node of its region, or another one's by `region/node`, already."""
        return node in self._asking

    def joins_ahead(self, message: Reconciling) -> bool:
        """Whether an answer belongs to a job that does not wait for logs; see `Job.ahead`."""
        return any(each.ahead and each.number == message.number for each in self._asking.values())

    def running(self) -> set[int]:
        """The numbers of the reconciliations that this node has initiated and that are under way."""
        return {each.number for each in self._asking.values()}

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        return {
            "reconciliations": len(self._asking),
            "reconciliations_working": len(self._working),
            "reconciliations_finished": self.finished,
            "reconciliations_unfinished": self.unfinished,
            "reconciliations_answered": self.answered,
            "reconciliations_refused": self.refused,
            "reconciliation_bytes": self.bytes,
            "reconciliation_keys": self.keys,
        }

    # -- as the side that asks --------------------------------------------------------------------

    def begin(
        self,
        now: float,
        name: str,
        link: Receiver,
        initiator: reconcile.Initiator,
        after: Mapping[int, int],
        done: Done,
        *,
        thorough: bool,
        ahead: bool = False,
        must_stop: MustStop = lambda now, link, answer: False,
    ) -> None:
        """Run an initiator against the peer of a link, which answers once it has applied `after`."""
        assert name not in self._asking, "one at a time"
        number, self._next_number = self._next_number, self._next_number + 1
        root = reconcile_messages.decode_message(question := initiator.start())
        partitions = root.partitions if isinstance(root, reconcile_messages.Root) else b""
        deadline = now + ANSWER_SECONDS
        self._asking[name] = _Asking(number, link, initiator, done, deadline, thorough, partitions, ahead, must_stop)
        self._queue(now, link, Reconcile(number, question, dict(after)))

    def take_answer(self, now: float, link: Receiver, message: Reconciling) -> None:
        """Take an answer: join what it brings, and go on. Raises what `Initiator.receive` raises."""
        name = next((name for name, each in self._asking.items() if each.link is link), None)
        asking = self._asking[name] if name is not None else None
        if name is None or asking is None or asking.number != message.number:
            return  # of one that was given up
        self._charge(now, len(message.payload))
        if not message.payload:
            self._end(now, name, None)
            return
        asking.deadline = math.inf  # the next word is this node's
        portions = self._join(asking, message)
        go_on = partial(self._go_on_asking, name, asking, message)
        self._resume(now, _Work(link, message.number, portions, go_on, now))

    def _join(self, asking: _Asking, message: Reconciling) -> Generator[None, None, bytes | None]:
        self._admit(message)
        # The other replicas have what a fill brings, and must not get writes that a seal can void.
        asking.initiator.recorded = not (asking.ahead or message.uncommitted)
        if asking.ahead:
            self.ahead = merge(self.ahead, message.transactions)
        if asking.thorough and message.known:
            # A fill brings states ahead of their logs, which a new leader must learn of.
            self._leases.note_joined(message.known)
            asking.prefixes = message.prefixes or []
        question = yield from self._while_admitted(message, asking.initiator.portions(message.payload))
        if question is None and asking.prefixes:
            self._leases.positions.note_filled(asking.prefixes, asking.partitions)
        return question

    def _admit(self, message: Reconcile | Reconciling) -> None:
        tenures = self._tenures
        if message.uncommitted and tenures is not None and not tenures.void_writes.admit_states(message.uncommitted):
            raise PeerError("its key states have writes that were not committed", cause="uncommitted")

    def _while_admitted(
        self, message: Reconcile | Reconciling, portions: Generator[None, None, bytes | None]
    ) -> Generator[None, None, bytes | None]:
        """A large state is joined in its last portion, and a seal may void its writes before that."""
        while True:
            try:
                next(portions)
            except StopIteration as end:
                payload: bytes | None = end.value
                return payload
            yield
            self._admit(message)

    def _respond(self, answering: _Answering, question: Reconcile) -> Generator[None, None, bytes | None]:
        self._admit(question)
        answering.responder.recorded = not question.uncommitted
        return (yield from self._while_admitted(question, answering.responder.portions(question.payload)))

    def _go_on_asking(
        self,
        name: str,
        asking: _Asking,
        answer: Reconciling,
        now: float,
        payload: bytes | None,
        worked: bool,
        uncommitted: LogPrefixes,
    ) -> None:
        if self._asking.get(name) is not asking:
            return
        self.uncommitted |= worked
        if payload is None or asking.must_stop(now, asking.link, answer):
            self._end(now, name, asking.initiator.result if worked and payload is None else None)
            return
        asking.deadline = now + ANSWER_SECONDS
        self._queue(now, asking.link, Reconcile(asking.number, payload, {}, self._transactions(payload), uncommitted))

    # -- as the side that answers -----------------------------------------------------------------

    def take_question(self, now: float, link: Sender, question: Reconcile) -> None:
        """Take a question: answer it, at once or when this node has come as far as it says.

        Raises what `Responder.receive` raises.
        """
        self._charge(now, len(question.payload))
        connection = link.session.connection
        self._waiting.pop(connection, None)
        if self._store is None:
            self._queue(now, link, Reconciling(question.number, b""))
        elif self._has_applied(question.after):
            self._answer(now, link, question)
        else:
            self._waiting[connection] = _Waiting(link, question, now + self._settings.reconcile_wait)

    def drop_unheld(self) -> None:
        """Abort the conversations about partitions that this node no longer holds; their initiators may start again."""
        unheld = {connection for connection, each in self._answering.items() if not self._holds(each.partitions)}
        for connection in unheld:
            del self._answering[connection]
        for work in [work for work in self._working if work.link.session.connection in unheld]:
            self._working.remove(work)
            self._outgoing.append((work.link, Reconciling(work.number, b"")))

    # -- what the replicator drives ---------------------------------------------------------------

    def link_lost(self, now: float, link: Receiver | Sender) -> None:
        """A connection is gone, and what was under way on it."""
        connection = link.session.connection
        self._answering.pop(connection, None)
        self._waiting.pop(connection, None)
        self._working = deque(work for work in self._working if work.link is not link)
        self._uncommitted = [each for each in self._uncommitted if each[0].link is not link]
        self._outgoing = deque(item for item in self._outgoing if item[0] is not link)
        for name in [name for name, each in self._asking.items() if each.link is link]:
            self._end(now, name, None)

    def go_on(self, now: float) -> None:
        """Do what has become possible or is due."""
        if self._uncommitted and self._tenures is not None and self._look_at <= now:
            self._finish_committed(now, self._tenures)
        if not (self._working or self._waiting or self._asking or self._outgoing):
            return
        if self._working and self._work_at <= now:
            work = self._working.popleft()
            self._pause(now)
            self._guard(now, work.link, partial(self._resume, now, work))
        for connection, waiting in list(self._waiting.items()):
            if self._has_applied(waiting.question.after):
                del self._waiting[connection]
                self._guard(now, waiting.link, partial(self._answer, now, waiting.link, waiting.question))
            elif waiting.deadline <= now:
                del self._waiting[connection]
                self.refused += 1
                self._queue(now, waiting.link, Reconciling(waiting.question.number, b""))
        for name in [name for name, each in self._asking.items() if each.deadline <= now]:
            self._end(now, name, None)
        self._send(now)

    def next_time(self) -> float | None:
        """When `go_on` has something to do; None: not before something happens."""
        if not (self._working or self._waiting or self._asking or self._outgoing or self._uncommitted):
            return None
        times = [each.deadline for each in self._waiting.values()]
        times += [each.deadline for each in self._asking.values()]
        times += [self._sendable_at(link) for link, _ in self._outgoing]
        if self._working:
            times.append(self._work_at)
        if self._uncommitted:
            times.append(self._look_at)
        return min(times, default=None)

    # -- within -----------------------------------------------------------------------------------

    def _has_applied(self, after: Mapping[int, int]) -> bool:
        """Whether this node, as a source, has applied `after`; of other regions, as far as they can still send it."""
        assert self._store is not None
        applied = self._store.applied
        behind = [origin for origin, wanted in after.items() if applied.get(origin, 0) < wanted]
        if not behind:
            return True
        own = self._membership.identity.region
        far = {p.origin >> 16: p for p in self._peers if p.region != own and p.origin is not None}
        for origin in behind:
            peer = far.get(origin >> 16)
            if peer is None:
                return False
            # The peer may have lost the end of an earlier incarnation's log.
            held = after[origin] if peer.origin == origin else min(after[origin], peer.acked.get(origin, 0))
            if peer.receiver is not None and applied.get(origin, 0) < held:
                return False
        return True

    def _holds(self, partitions: bytes) -> bool:
        """Whether this node may be asked about partitions (a bitmap; empty: all): else it would get what it purges."""
        asked = partitions_in(partitions) if partitions else frozenset[int]()
        return self._membership.ring is None or asked <= self._membership.holdings() | self._membership.leaving

    def _answer(self, now: float, link: Sender, question: Reconcile) -> None:
        assert self._store is not None, "what can't reconcile was about to answer"
        connection = link.session.connection
        answering = self._answering.get(connection)
        known: dict[int, int] = {}
        prefixes = None
        if answering is None or answering.number != question.number:
            first = reconcile_messages.decode_message(question.payload)
            if isinstance(first, reconcile_messages.Entries):
                first = reconcile_messages.Root(b"")  # every node holds them
            if not isinstance(first, reconcile_messages.Root) or not self._holds(first.partitions):
                self.refused += 1
                self._queue(now, link, Reconciling(question.number, b""))
                return
            # It may sync, and only thorough askers use it.
            known = {} if first.horizon is None else self._leases.durably_known()
            prefixes = self._leases.positions.prefixes()
            assert link.session.identity is not None
            received = next((peer.transfers.received for peer in self._peers if peer.sender is link), None)
            withheld = self._membership.residency.withheld(link.session.identity.region)
            responder = reconcile.Responder(self._store, withheld, received)
            answering = _Answering(question.number, first.partitions, responder)
            self._answering[connection] = answering
        # Whoever asks anew before it has its answer doesn't want that any more.
        self._working = deque(work for work in self._working if work.link is not link)
        portions = self._respond(answering, question)
        done = partial(self._go_on_answering, link, question.number, known, prefixes)
        self._resume(now, _Work(link, question.number, portions, done, now))

    def _go_on_answering(
        self,
        link: Sender,
        number: int,
        known: dict[int, int],
        prefixes: LogPrefixes | None,
        now: float,
        payload: bytes | None,
        worked: bool,
        uncommitted: LogPrefixes,
    ) -> None:
        if not worked:
            self._answering.pop(link.session.connection, None)
        self.answered += 1
        self.uncommitted = True
        assert self._store is not None
        answer = Reconciling(
            number, payload or b"", known, self._transactions(payload), prefixes, uncommitted,
            dict(self._store.applied), resync_batches(peer.receiver for peer in self._peers),
        )  # fmt: skip
        self._queue(now, link, answer)

    def _transactions(self, payload: bytes | None) -> dict[int, int]:
        """What the peer must apply before it takes a message; see state_gate.py."""
        if not payload or self._store is None:
            return {}
        if not (positions := merge(self._store.transaction_positions(), self.ahead)):
            return {}
        message = reconcile_messages.decode_message(payload)
        has_states = isinstance(message, (reconcile_messages.Push, reconcile_messages.States)) and message.batch
        return positions if has_states else {}

    def _pause(self, now: float) -> None:
        self._work_at = now + STEP_INTERVAL * self.pace.slowdown(now)

    def _resume(self, now: float, work: _Work) -> None:
        """Do a portion. Raises what the reconciliation raises."""
        # Messages that come in quick succession mustn't put off for ever what waits.
        if not self._working:
            self._pause(now)
        payload, worked = None, True
        try:
            next(work.portions)
        except StopIteration as end:
            payload = end.value
        except ReadOnlyError as error:
            self._emit(Log(logging.WARNING, "disk_full", f"cannot merge the results of anti-entropy: {error}"))
            worked = False
        except StorageError as error:
            if not is_damage(error) or self._store is None or self._store.failed_with is not None:
                raise
            worked = False  # the link outlasts the repair
        else:
            self._working.append(work)
            return
        if payload and self._tenures is not None and (awaited := self._tenures.gate.exported(now, work.began)).writes:
            self._uncommitted.append((work, payload, awaited))
            self._look_at = now
        else:
            work.done(now, payload, worked, [])

    def _finish_committed(self, now: float, tenures: Tenures) -> None:
        """Pass on the results whose key states are committed. A rollback, or a long wait, aborts the conversation."""
        waiting, self._uncommitted = self._uncommitted, []
        self._look_at = now + COMMIT_INTERVAL
        for work, payload, awaited in waiting:
            # The seal has to wait for this bootstrap. The peer purges these writes if its cut does not cover them.
            exempt = tenures.unsealable(work.link) if now >= work.began + UNSEALABLE_SECONDS else 0
            outcome = tenures.gate.pursue(now, awaited)
            if outcome is None and not any(mask & ~exempt for _, _, mask in awaited.writes):
                outcome = True
            if outcome is None and now < work.began + HOLD_SECONDS:
                self._uncommitted.append((work, payload, awaited))
            else:
                newest = {(origin, mask): at for origin, at, mask in sorted(awaited.writes)}
                uncommitted = [(origin, at, encode_mask(mask)) for (origin, mask), at in newest.items()]
                work.done(now, payload if outcome else None, bool(outcome), uncommitted)

    def _end(self, now: float, name: str, result: Reconciled | None) -> None:
        asking = self._asking.pop(name)
        asking.initiator.close()
        if result is None:
            self.unfinished += 1
        else:
            self.finished += 1
            self.keys += result.keys
        asking.done(now, result)

    def _queue(self, now: float, link: Receiver | Sender, message: Reconcile | Reconciling) -> None:
        self._outgoing.append((link, message))
        self._send(now)

    def _send(self, now: float) -> None:
        for _ in range(len(self._outgoing)):
            link, message = self._outgoing.popleft()
            if self._sendable_at(link) > now:
                self._outgoing.append((link, message))
                continue
            frame = link.session.encode(message)
            self._charge(now, len(frame))
            self._charge_link(now, link, len(frame))
            self._emit(SendFrame(link.session.connection, frame))

    def _sendable_at(self, link: Receiver | Sender) -> float:
        return max(self._free_at, self._link_free_at.get(link.session.identity, -math.inf))

    def _charge_link(self, now: float, link: Receiver | Sender, size: int) -> None:
        if rate := link.settings.link_bytes_per_second:
            self._link_free_at[link.session.identity] = until = now + size / (rate * REPAIRS_SHARE)
            for peer in self._peers:
                if peer.sender is not None and link in (peer.sender, peer.receiver):
                    peer.sender.shared_until = until

    def _charge(self, now: float, size: int) -> None:
        self.bytes += size
        self._free_at = max(self._free_at, now - BURST_SECONDS) + size / self._settings.reconcile_bytes_per_second
