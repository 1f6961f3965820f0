"""The native part of the replication shell: reads the peers' sockets, and performs the frequent effects.

Its poller also has the timer of the replication machine and the syncer. Connections are set up and ended by trio tasks
in transport.py.

Invariant: a connection is not read while its outbox is full.
"""

cimport cython
from libc.errno cimport errno
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, intptr_t, uint64_t
from posix.unistd cimport close, read, write

from everwrite.server.common.util.alarm cimport Alarm
from everwrite.server.common.util.native_loop cimport Served, Service
from everwrite.server.common.util.poller cimport (
    Interest, PollEvent, poller_add, poller_open, poller_remove, poller_take,
)
from everwrite.server.replication.protocol.forwards cimport Forwards
from everwrite.server.replication.replicator.batch_decoder cimport BatchDecoder
from everwrite.server.replication.replicator.network.connection cimport PeerConnection
from everwrite.server.replication.replicator.data_path cimport DataPath, Resume, SendFrame, SetTimer
from everwrite.server.replication.replicator.syncer cimport EFD_CLOEXEC, EFD_NONBLOCK, Syncer, eventfd
from everwrite.server.replication.replicator.network.tls_socket cimport TlsSocket
from everwrite.server.replication.replicator.network.watchdog cimport Watchdog
from everwrite.util.threads cimport ew_monotonic_ns

import os

from everwrite.server.replication.protocol import effects

__all__ = ["Pump"]


cdef enum:
    # What the poller reports besides the numbers of connections.
    TIMER = -1
    SYNCER = -2
    BACKLOG = -3
    EVENTS_MAX = 64
    READ_BYTES = 64 << 10

cdef object Delivered = effects.Delivered, Persist = effects.Persist


cdef int _checked(int result, str what) except -1:
    cdef int error = errno
    if result < 0:
        raise OSError(error, f"cannot {what}: {os.strerror(error)}")
    return result


@cython.final
cdef class Pump(Service):
    """Drives a `Replicator`.

    `commit` makes the log durable unless `open` gets a syncer. `do(effect)` performs the effects that are rare.
    `subscribers` has, by type, what is told of an effect after the frames of its event have left. Of `log_watchers`,
    those whose `watches_log` is true get `log_grew()` whenever the store may have applied more.
    `turn_seconds` is what one connection may take before others are served. `watchdog` learns of each turn.
    """

    activity = "replication"

    cdef readonly dict connections, subscribers
    cdef readonly list log_watchers
    cdef readonly Watchdog watchdog
    cdef public double turn_seconds
    cdef public object on_received      # if not None, called after each read
    cdef DataPath _path
    cdef Forwards _forwards
    cdef Syncer _syncer
    cdef object _commit, _do
    cdef double _clock_offset, _timer_at
    cdef Alarm _timer
    cdef int _backlog_event
    cdef dict _backlog                  # connections with input that their sockets do not announce
    # What is to be done, in this order.
    cdef list _effects, _to_pump, _to_tell
    cdef Py_ssize_t _performed          # of `_effects`
    cdef bint _to_commit, _performing

    def __cinit__(self):
        self.descriptor = self._backlog_event = -1

    def __init__(self, replicator, commit, do, Watchdog watchdog not None):
        self.watchdog = watchdog
        self.connections, self.subscribers, self.log_watchers, self._backlog = {}, {}, [], {}
        self._effects, self._to_pump, self._to_tell = [], [], []
        self._path, self._forwards, self._commit, self._do = replicator.path, replicator.forwards, commit, do
        # A single message in each turn would be too little where other work takes long.
        self.turn_seconds = 0.005
        self._timer_at = INFINITY

    def open(self, clock, Syncer syncer):
        """Create the descriptors. `clock()` gives the machine's time, which must run like `time.monotonic`.

        Raises OSError; `close` has to follow in any case.
        """
        cdef double before, after, shown, error = INFINITY
        for _ in range(5):
            before, shown, after = ew_monotonic_ns() / 1e9, clock(), ew_monotonic_ns() / 1e9
            if after - before < error:
                error, self._clock_offset = after - before, shown - (before + after) / 2
        self.descriptor = _checked(poller_open(), "create the poller of the peers")
        self._timer = Alarm()
        self._backlog_event = _checked(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK), "create an eventfd")
        self._watch(self._timer.descriptor, TIMER)
        self._watch(self._backlog_event, BACKLOG)
        if syncer is not None:
            self._watch(syncer.descriptor, SYNCER)
            self._path.decoder = BatchDecoder(syncer.worker.store, self._backlog_event)
        self._syncer = syncer

    def close(self):
        """Close the descriptors. Idempotent."""
        self.watchdog.close()
        if self._path.decoder is not None:
            self._path.decoder.close()
        for descriptor in (self.descriptor, self._backlog_event):
            if descriptor >= 0:
                close(descriptor)
        self.descriptor = self._backlog_event = -1
        if self._timer is not None:
            self._timer.close()

    cdef inline double _now(self) noexcept:
        return ew_monotonic_ns() / 1e9 + self._clock_offset

    cdef int _watch(self, int descriptor, intptr_t owner) except -1:
        return _checked(poller_add(self.descriptor, descriptor, <void*>owner, Interest.WATCH_READ), "watch a socket")

    # -- for the node

    def local_write(self, awaited=None):
        """The store has local changes; see `DataPath.local_write`."""
        self.perform(self._path.local_write(self._now(), awaited))

    def forward(self, node, forward):
        """Send requests to a node of the region; the subscribers get what comes of them."""
        self._perform(self._forwards.send(self._now(), node, forward), False)

    def answer(self, connection, number, bytes replies not None, bint more=False, refused=""):
        """Answer requests that another node has forwarded."""
        self._perform(self._forwards.answer(connection, number, replies, more, refused), False)

    # -- reading

    def start_reading(self, PeerConnection connection not None):
        """Read a connection from now on, beginning with what its TLS layer has buffered."""
        connection.suspended = False
        if not connection.watched and self.descriptor >= 0:
            try:
                self._watch(connection.tls.descriptor, connection.number)
            except OSError as error:
                connection.end_input(error)
                return
            connection.watched = True
            self._defer(connection)

    cpdef stop_reading(self, PeerConnection connection):
        """Read a connection no more. Call it before its socket is closed."""
        if connection.watched:
            connection.watched = False
            self._backlog.pop(connection.number, None)
            poller_remove(self.descriptor, connection.tls.descriptor)

    cdef _defer(self, PeerConnection connection):
        cdef uint64_t one = 1
        self._backlog[connection.number] = connection
        write(self._backlog_event, &one, sizeof(one))

    cdef int serve(self) except -1:
        self.watchdog.step()
        try:
            if self.watchdog.spent:
                self.watchdog.refill()
            return self._serve_events()
        finally:
            self.watchdog.step()

    cdef int _serve_events(self) except -1:
        cdef PollEvent events[EVENTS_MAX]
        cdef int i, count = poller_take(self.descriptor, events, EVENTS_MAX)
        cdef uint64_t drained, messages = self._path.messages
        cdef intptr_t owner
        cdef bint timed = False
        for i in range(count):
            owner = <intptr_t>events[i].owner
            if owner == TIMER:
                timed = self._timer.take()
            elif owner == SYNCER:
                # At most one commit is under way, so the one that has finished is the one that was asked for.
                self._syncer.collect()
                self.perform(self._path.persisted(self._now()))
            elif owner == BACKLOG:
                read(self._backlog_event, &drained, sizeof(drained))
                if self._path.decoder is not None:
                    self._resume_decoded()
                backlog, self._backlog = self._backlog, {}
                for connection in backlog.values():
                    self._serve_connection(connection)
            elif (connection := self.connections.get(owner)) is not None:
                self._serve_connection(connection)
        # Last, so that it does not take for silent a peer whose heartbeat is here.
        if timed and self._timer_at <= self._now():
            self._timer_at = INFINITY
            self.perform(self._path.timer(self._now()))
        elif timed:
            self._set_timer(self._timer_at)
        return Served.SERVED_LITTLE if self._path.messages == messages else Served.SERVED_REQUESTS

    cdef _resume_decoded(self):
        cdef PeerConnection connection
        for number in self._path.decoder.take_finished():
            if (connection := self.connections.get(number)) is not None:
                connection.resume = True
                if connection.watched:
                    self._backlog[number] = connection

    cdef _serve_connection(self, PeerConnection connection):
        try:
            self._read(connection)
        except Exception as error:
            # The connection's task raises it again, and decides whether it concerns the whole node.
            self.stop_reading(connection)
            connection.end_input(error)

    cdef _next_input(self, PeerConnection connection):
        """As `TlsSocket.read_now`. While a batch is with the decoder, a reset counts as the end of the input."""
        try:
            return (<TlsSocket>connection.tls).read_now(READ_BYTES)
        except ConnectionResetError:
            if self._path.skip_decoder(connection.number):
                return b""
            raise

    cdef _read(self, PeerConnection connection):
        cdef double until = self._now() + self.turn_seconds
        cdef TlsSocket tls = connection.tls
        while connection.watched:
            if connection.outbox.is_full():
                self.stop_reading(connection)
                connection.suspended = True
                return
            if connection.resume:
                connection.resume, data = False, None
            elif (data := self._next_input(connection)) is None:
                return
            elif not data and self._path.skip_decoder(connection.number):
                data = None     # the peer's last messages are behind that batch
            elif not data:
                self.stop_reading(connection)
                connection.end_input()
                return
            caused = self._path.received(self._now(), connection.number, data)
            self._perform(caused, self._path.log_may_grow)
            if self.on_received is not None:
                self.on_received()
            if not (connection.resume or tls.has_buffered()):
                return
            if self._now() >= until:
                return self._defer(connection)

    # -- effects

    cpdef perform(self, effects):
        """Do what the replicator asks for; from within, what it asks for besides is done by the outer call."""
        self._perform(effects, True)

    cdef _perform(self, effects, bint log_may_grow):
        cdef PeerConnection connection
        # In this order, because a watcher may perform effects that have to follow these.
        self._effects.extend(effects)
        if log_may_grow:
            for watcher in self.log_watchers:
                if watcher.watches_log:
                    watcher.log_grew()
        if self._performing:
            return
        self._performing = True
        try:
            while True:
                while self._performed < len(self._effects):
                    self._performed += 1
                    self._perform_one(self._effects[self._performed - 1])
                del self._effects[:]
                self._performed = 0
                # Frames first: others wait for them.
                while self._to_pump:
                    connection = self._to_pump.pop()
                    connection.pump(self._now())
                if self._to_commit:
                    self._to_commit = False
                    self._commit()
                    self._perform(self._path.persisted(self._now()), True)
                elif self._to_tell:
                    effect = self._to_tell.pop(0)
                    self.subscribers[type(effect)](effect)
                else:
                    return
        finally:
            self._performing = False

    cdef _perform_one(self, effect):
        cdef PeerConnection connection
        kind = type(effect)
        if kind is SendFrame:
            if (connection := self.connections.get(effect.connection)) is not None:
                # Where more effects follow, more frames may, and these then share one write.
                if self._sends_more(connection):
                    connection.outbox.put(effect)
                elif connection.send(effect):
                    return
                self._to_pump.append(connection)
        elif kind is Persist:
            if self._syncer is not None:
                self._syncer.request()
            else:
                self._to_commit = True
        elif kind in self.subscribers:
            self._to_tell.append(effect)
        elif kind is SetTimer:
            self._set_timer(INFINITY if effect.at is None else effect.at)
        elif kind is Resume:
            if (connection := self.connections.get(effect.connection)) is not None:
                connection.resume = True
                if connection.watched and connection.number not in self._backlog:
                    self._defer(connection)
        elif kind is Delivered:
            if (connection := self.connections.get(effect.connection)) is not None:
                connection.outbox.delivered(self._now(), effect.position)
                self._to_pump.append(connection)
        else:
            self._do(effect)

    cdef bint _sends_more(self, PeerConnection connection) except -1:
        cdef Py_ssize_t i
        if connection.outbox.size:
            return True
        for i in range(self._performed, len(self._effects)):
            effect = self._effects[i]
            if type(effect) is SendFrame and effect.connection == connection.number:
                return True
        return False

    cdef void _set_timer(self, double at) noexcept:
        cdef int64_t at_ns = 0          # disarms it
        self._timer_at = at
        if at != INFINITY:
            # A microsecond late, so that rounding does not make it early.
            at_ns = <int64_t>(min(max(at - self._clock_offset, 0.0), 9e9) * 1e9) + 1000
        if self._timer is not None:
            self._timer.set(at_ns)
