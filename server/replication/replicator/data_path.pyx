"""The frequent events of the replication machine: local writes, batches, acknowledgements, commits, forwarded requests.

Sans-I/O, like the `Replicator` that owns it. While every part of that is steady, these events concern only their link,
and no Python code runs for them. Any other message goes to the replicator, and so does the end of an event while a
part is not steady.

Invariant: a batch is acknowledged only after a commit that began when it was applied as a whole.
"""

cimport cython
from libc.math cimport INFINITY

from everwrite.server.replication.protocol.receiver cimport Receiver
from everwrite.server.replication.protocol.sender cimport Sender
from everwrite.server.replication.protocol.session cimport Session
from everwrite.server.replication.replicator.batch_decoder cimport Decoding

from functools import partial

from everwrite.bindings.write_counts import logged_bytes
from everwrite.crdt.need import Dependency
from everwrite.errors import EverwriteError
from everwrite.server.replication.protocol import effects
from everwrite.server.replication.protocol.catchup.backlog import Backlog
from everwrite.server.replication.protocol.wire import messages
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.replicator.background_pace import SLOWDOWN_MAX, Throttle

__all__ = ["DataPath"]

DECODED_CHANGES_MIN = 256
"""Smaller batches cost less to decode than to hand to another thread."""

# A backlog leaves in steps of this size, and at least so many times as fast as the log grows.
BACKLOG_STEP_BYTES, BACKLOG_LEAD = 64 << 10, 4

cdef object Ack = messages.Ack, Batch = messages.Batch, Forward = messages.Forward, Forwarded = messages.Forwarded
cdef object Acknowledged = effects.Acknowledged, PERSIST = effects.Persist(), DIRECT = messages.Route.DIRECT
cdef double FULL_RATE_LINKS = 3.0, SPACING_MAX = 10.0
cdef frozenset HEAVY = frozenset(messages.HEAVY)
Resume, SendFrame, SetTimer = effects.Resume, effects.SendFrame, effects.SetTimer


cdef inline Session _session_of(link):
    return (<Sender>link).session if type(link) is Sender else (<Receiver?>link).session


cdef inline bint _has_held(link) except -1:
    return (<Sender>link).has_held() if type(link) is Sender else (<Receiver?>link).has_held()


cdef bint _may_unblock(DataPath path) except -1:
    """Whether a receiver waits for an update that has arrived, or for something else; see log_order.py."""
    cdef Receiver link
    cdef dict applied = None
    for link in path._receivers:
        if (cause := link.dependency) is not None:
            applied = applied or path._store.applied_dict()
            if type(cause) is not Dependency or applied.get(cause.origin, 0) >= cause.timestamp:
                return True
    return False


def _fresh_bytes(DataPath path):
    """The log's growth without the backlogs that have arrived: else those of two regions would speed each other up."""
    cdef uint64_t backlog_bytes = path._past_backlog_bytes
    cdef Receiver link
    for link in path._receivers:
        backlog_bytes += link.backlog_bytes
    return logged_bytes(path._store) - backlog_bytes


cdef _space_batches(DataPath path):
    """With more links to other regions, each gets fewer and larger batches."""
    cdef double factor = min(max(1.0, len(path._senders) - path._near_senders - FULL_RATE_LINKS + 1), SPACING_MAX)
    cdef Sender link
    for link in path._senders:
        link._limits.flush_interval = link.settings.flush_interval * factor


@cython.final
cdef class DataPath:
    """Handles those events, and returns their effects. Times are seconds of any monotonic clock."""

    def __init__(self, store, region, dict peer_of not None):
        self.effects, self.links, self.committed = [], {}, {}
        self.housekeeping_at = self._timer_at = INFINITY
        self._store, self._origin, self._region, self._peer_of = store, store.origin, region, peer_of
        self._senders = self._receivers = ()
        self.backlog, self._decodings = Backlog(store), {}

    def attach(self, machine, reporter):
        """Complete the construction: the other parts of `machine`, a `Replicator`, need this one first."""
        self._machine, self._reporter = machine, reporter
        self._membership, self._forwards, self._handlers = machine.membership, machine.forwards, machine.handlers
        self.replies = None if machine.tenures is None else machine.tenures.replies

    # -- events

    cpdef list received(self, double now, connection, data):
        """Bytes have arrived, in any division; None: go on with those that have arrived before."""
        self.log_may_grow = False
        if (link := self.links.get(connection)) is None or self.failed:
            return []
        if data is not None and not _session_of(link).feed(now, data) and not _has_held(link):
            return []
        self.drain(now, link)
        self.log_may_grow |= self.review_wanted
        if self.review_wanted and _may_unblock(self):
            self.steady = False
        return self._machine.review(now) if self.review_wanted else self._finish(now)

    cpdef list local_write(self, double now, awaited=None):
        """The local log has grown. Cheap when nothing is to be sent at once.

        `awaited`: the nodes of the region that make up the quorums of the waiting requests; None: all. The others get
        fewer, larger batches. If it is empty, no request waits, and nothing changes in that respect.
        """
        cdef bint scheduled = self._watched and self._machine.tell_watchers(now)
        cdef Sender link
        cdef double before
        cdef bint relaxed
        self.backlog.note(now)
        for link in self._senders:
            before, relaxed = link.flush_at, False
            if link.near_node is not None:
                if awaited is None or link.near_node in awaited:
                    link.hurry()
                elif awaited:
                    link.relax(now, max(1, self._near_senders - len(awaited)))
                    relaxed = True
            # A large batch that no quorum needs is left to the timer, so that it does not hold up the others.
            if link.write_noticed(now) and not relaxed:
                self.flush(now, link)
                scheduled = True
            elif link.flush_at != before:
                scheduled = True
        if not scheduled and (self._timer_at != INFINITY or self._reporter.due_at() is None):
            return []
        return self._finish(now)

    cpdef list persisted(self, double now):
        """The commit that a `Persist` asked for has succeeded."""
        cdef Receiver link
        if self._committing is not None:
            self.committed, self._committing = self._committing, None
            for link in self._receivers:
                if (frame := link.acknowledge(self.committed)) is not None:
                    self.effects.append(SendFrame(link.session.connection, frame, True))
            if not (self.steady and self._recovered):
                self.steady = False
                self._machine.note_commit(now)
            if (hubs := self._machine.hub_routes) is not None:
                hubs.committed(self.committed)
            self.wake_senders(now)
        return self._finish(now)

    cpdef list timer(self, double now):
        """The time that `SetTimer` named has come."""
        cdef Sender link
        cdef bint flushed = False
        self._timer_at = INFINITY
        if self.failed:
            return []
        for link in self._senders:
            if link.parts_at <= now:
                self._machine.driver.send_parts(now, link)
        if self.steady and now < self.housekeeping_at:
            for link in self._senders:
                if link.flush_at <= now:
                    self.flush(now, link)
                    flushed = True
        return self._finish(now) if flushed else self._machine.review(now)

    # -- links

    def add(self, link):
        """Serve a new link."""
        cdef Session session = _session_of(link)
        self.links[session.connection] = link
        if type(link) is not Sender:
            self._receivers += (link,)
            if self.pace is not None and session.identity.region != self._region:
                link.awaits_indexes = self.pace.awaits_indexes
            return
        self._senders += (link,)
        if self.pace is not None:
            is_far = session.identity.region != self._region
            inflow = partial(_fresh_bytes, self) if is_far else partial(logged_bytes, self._store)
            (<Sender>link).throttle = Throttle(
                self.pace, inflow, BACKLOG_STEP_BYTES, link.settings.batch_bytes_max, BACKLOG_LEAD
            )
            if is_far:
                (<Sender>link).throttle.note_receiver(SLOWDOWN_MAX)     # until its first heartbeat
        if session.identity.region == self._region:
            (<Sender>link).near_node = session.identity.node
            self._near_senders += 1
        _space_batches(self)

    def remove(self, link):
        """Forget a link."""
        del self.links[_session_of(link).connection]
        self._decodings.pop(link, None)
        if type(link) is Receiver:
            self._past_backlog_bytes += (<Receiver>link).backlog_bytes
        self._near_senders -= type(link) is Sender and (<Sender>link).near_node is not None
        self._senders = tuple([each for each in self._senders if each is not link])
        self._receivers = tuple([each for each in self._receivers if each is not link])
        _space_batches(self)

    cpdef drain(self, double now, link):
        """Handle what has arrived, up to and including one batch or pull: these take time, and pulls memory."""
        cdef Session session = _session_of(link)
        while session.connection in self.links:
            try:
                if _has_held(link):
                    message, self.log_may_grow = None, True
                    self._machine.driver.send_held(now, link)
                elif self._decodings and link in self._decodings:
                    message = None
                    if not self._handle_decoded(now, link):
                        return
                else:
                    if (message := session.next_message()) is None or self._decodes_ahead(link, message):
                        return
                    if not self._handle(now, link, session, message):
                        return
            except EverwriteError as error:
                self._machine.fail(now, link, error)
                return
            if not (session.has_input() or _has_held(link) or (self._decodings and link in self._decodings)):
                return
            if message is None or type(message) in HEAVY:
                self.effects.append(Resume(session.connection))
                return

    cdef bint _decodes_ahead(self, link, message) except -1:
        """Hand a batch to the decoder if it may need the disk, or if it is large and no local quorum waits for it."""
        if self.decoder is None or type(message) is not Batch:
            return False
        cdef Session session = (<Receiver?>link).session
        if not self.decoder.expects_disk_reads() and (
            message.changes < DECODED_CHANGES_MIN or session.identity.region == self._region
        ):
            return False
        if session.state is not State.STREAMING or (<Receiver>link)._divides:
            return False
        # A quorum and the lease must not queue behind the disk reads of another region's backlog.
        for other in self._decodings if session.identity.region == self._region else ():
            if _session_of(other).identity.region != self._region:
                return False
        self._decodings[link] = self.decoder.submit(session.connection, message)
        return True

    def skip_decoder(self, connection):
        """Let the next `received` apply the batch that is with the decoder. Returns False if there is none."""
        cdef Decoding plain = Decoding(), pending = self._decodings.get(link := self.links.get(connection))
        if pending is None or self.failed:
            return False
        plain.message, plain.is_done = pending.message, True
        self._decodings[link] = plain
        return True

    cdef bint _handle_decoded(self, double now, Receiver link) except -1:
        """As `_handle`. Returns False also while the decoder is at work; the pump resumes the link after that."""
        cdef Decoding decoding = self._decodings[link]
        if not decoding.is_done:
            return False
        del self._decodings[link]
        self.decoder.offer(decoding)
        try:
            return self._handle(now, link, link.session, decoding.message)
        finally:
            self.decoder.offer(None)

    cdef bint _handle(self, double now, link, Session session, message) except -1:
        """Returns False if the link has ended. The session has checked that the message may come on it."""
        kind = type(message)
        self.log_may_grow |= kind is not Ack and kind is not Forward and kind is not Forwarded
        if kind is Batch and self.replies is not None and (replies := message.replies) is not None:
            self.replies.receive(now, session.hello.origin, replies)
        if kind is Ack:
            self._acknowledge(now, <Sender?>link, message)
        elif kind is Forward:
            self._forwards.received(now, session, message)
        elif kind is Forwarded:
            self._forwards.answered(session, message)
        elif kind is Batch and self.steady and (<Receiver?>link).arriving is DIRECT and not self._handlers:
            self.send(link, (<Receiver>link).handle(message))
            if (hubs := self._machine.hub_routes) is not None and hubs.note_batch(link):
                self.steady = False
        else:
            return self._machine.handle(now, link, message)
        self.messages += 1
        return True

    cdef _acknowledge(self, double now, Sender link, ack):
        before = link.acked.get(self._origin, 0)
        self.send(link, link.acknowledge(now, ack))
        self._peer_of[link.session.connection].acked = link.acked
        if (acked := link.acked.get(self._origin, 0)) != before:
            if link.near_node is not None and (tenures := self._machine.tenures) is not None:
                tenures.acks.note(link.near_node, acked)
            if self._waits:
                self._machine.waits.advance()
            if self.steady and link.near_node is not None:
                self.effects.append(Acknowledged(link.near_node, acked))
        if link.flush_at <= now:
            self.flush(now, link)

    # -- sending

    cpdef send(self, link, list frames):
        """Send the frames that a link has returned."""
        # Acknowledgements and the receiver's other requests must not wait behind a reconciliation's data.
        for frame in frames:
            self.effects.append(SendFrame(_session_of(link).connection, frame, type(link) is not Sender))

    cpdef wake_senders(self, double now):
        """The log may have grown."""
        cdef Sender link
        if self._watched or not self.steady:
            self._machine.tell_watchers(now)
        # Also when nothing of it is for the peer: the cursor has to pass it, or the log is cut behind its back.
        for link in self._senders:
            if link.write_noticed(now):
                self.flush(now, link)

    cpdef flush(self, double now, Sender link):
        """Send a link's next batch. An error ends the link."""
        cdef long long resyncs = link.resyncs
        try:
            self.send(link, link.flush(now))
        except EverwriteError as error:
            self._machine.fail(now, link, error)
        if link.resyncs > resyncs:
            self._machine.driver.log_resync(link)

    # -- the end of every event

    @property
    def is_committing(self):
        """Whether a commit is under way."""
        return self._committing is not None

    cpdef persist(self, bint needed):
        """Ask for a commit if it is `needed`, or batches wait for their acknowledgement. None may be under way."""
        cdef Receiver link
        for link in self._receivers:
            needed |= link.begin_commit()
        if needed:
            self._committing = self._store.applied_dict()
            self.effects.append(PERSIST)

    def note_housekeeping(self, bint steady):
        """Every part has reacted to the event: remember which of them the next events concern."""
        machine = self._machine
        self.steady, self._rings, self._recovered = steady, self._membership.known_rings, self._reporter.recovered
        self._reported = self._store.user_changes if self._reporter.due_at() is None else None
        self._watched, self._waits = machine.watching.has_watchers, len(machine.waits) > 0

    cdef list _finish(self, double now):
        # Overdue housekeeping is left to the timer: a node that is behind would repeat it after every event.
        if not self.steady or self._membership.known_rings is not self._rings or (
            # A report has become due that the timer does not cover.
            self._reported is not None and self._reported != self._store.user_changes
            and self._reporter.due_at() is not None
        ) or _may_unblock(self):
            self.log_may_grow = True
            return self._machine.finish(now, stirred=False)
        if self._committing is None:
            self.persist(False)
        return self.take_effects()

    cpdef list take_effects(self, bint over=False):
        """The effects of the event, with the next timer. `over`: the machine has stopped, and needs none."""
        cdef double at = self.housekeeping_at
        cdef Sender sender
        cdef Receiver receiver
        cdef list taken
        for sender in self._senders:
            at = min(at, sender.flush_at, sender.parts_at)
        for receiver in self._receivers:
            at = min(at, receiver.settle_at)
        if over:
            at = INFINITY
        if at != self._timer_at:
            self._timer_at = at
            self.effects.append(SetTimer(None if at == INFINITY else at))
        if not self.effects:
            return []
        taken = self.effects[:]
        del self.effects[:]
        return taken
