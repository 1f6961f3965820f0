"""One replication connection as a state machine: bytes in, checked messages out, no I/O. See protocol.py."""

cimport cython

from everwrite.server.replication.protocol.wire.codec cimport FrameDecoder, encode_frame
from everwrite.server.replication.protocol.wire.link_clock cimport LinkClock

from everwrite.errors import LocalProtocolError, PeerError, ProtocolError
from everwrite.server.replication.protocol.wire import messages
from everwrite.server.replication.protocol.wire.codec import FRAME_BYTES_MAX, OversizedError, Reassembler
from everwrite.server.replication.protocol.protocol import TRANSITIONS, Local, State, event_name
from everwrite.server.replication.protocol.wire.request_kinds import ANSWERED

__all__ = ["Session"]

cdef object FRAGMENT = messages.Fragment, HEARTBEAT = messages.Heartbeat


@cython.final
cdef class Session:
    """The state of one connection, its framing and the times that heartbeats need.

    Times are seconds of the caller's clock. `peer` is who the other end is, by its certificate
    (accepted) or by configuration and then certificate (dialled).
    """

    def __init__(self, connection, role, identity, double now):
        self.connection = connection
        self.role = role
        self.identity = identity
        self.state, self._transitions = State.AWAIT_HELLO, TRANSITIONS[role]
        self.hello = None
        self.opened_at = now
        self.heard_at = now  # the last sign of life
        self.read_at = now  # the last bytes; a stopped process gives signs of life while its socket buffer fills
        self.failure = None  # that of a receiver
        self.heartbeat_at = self.heartbeat_sent_at = now  # when one was last due, and sent
        self.clock = LinkClock(now)
        self.bytes_received = 0
        self.bytes_sent = 0
        # The regions to which the other end can pass changes on, by its heartbeats.
        self.reaches = frozenset()
        self._decoder = FrameDecoder()
        self._reassembler = Reassembler()

    @property
    def who(self):
        """The peer in messages for people."""
        return f"peer {self.identity}" if self.identity is not None else "peer"

    cpdef bint feed(self, double now, data) except -1:
        """Take received bytes. False: they are just the beginning of a message, from which nothing follows."""
        cdef bint goes_on = self._decoder.buffered > 0
        if goes_on:
            self.held_up(now)  # by a long message
        self.heard_at = self.read_at = now
        self.bytes_received += len(data)
        self._decoder.feed(data)
        return goes_on or self._decoder.is_ready()

    cpdef void held_up(self, double now) noexcept:
        """The peer lives, though its heartbeats may have to wait: so much goes one way or the other."""
        self.heard_at = now
        if self.failure is not None:
            self.failure.held_up(now)

    def busy(self, double now):
        """The peer has signalled that it is busy, which counts like bytes on this connection."""
        self.read_at = now
        self.held_up(now)

    def excuse(self, double now, double seconds):
        """Let so much of the silence not count towards a timeout: this node was not reading."""
        self.heard_at = min(now, self.heard_at + seconds)

    cpdef next_message(self):
        """The next whole message, legal in the present state; None when there is none yet.

        Raises `PeerError` for bytes that aren't a message and for a message out of place.
        """
        try:
            message = self._decoder.next_message()
            while type(message) is FRAGMENT and self.hello is not None:
                self._note_traffic()
                message = self._reassembler.add(message) or self._decoder.next_message()
        except OversizedError as error:
            raise PeerError(f"{self.who} sent an oversized frame: {error}", cause="oversized") from None
        except ProtocolError as error:
            raise PeerError(f"{self.who} sent garbage: {error}", cause="garbage") from None
        if message is not None:
            self.step(type(message))
            if type(message) is HEARTBEAT:
                self.clock.heard(self.read_at, message.age_us, (message.rest_ms or 0) / 1000)
            else:
                self._note_traffic()
        return message

    cdef void _note_traffic(self) noexcept:
        if self.failure is not None:
            self.failure.traffic(self.heard_at)

    def accept_hello(self, hello):
        """The hello was checked: full-sized frames are welcome from here on."""
        self.hello = hello
        self.clock.heard(self.read_at, 0)
        self._decoder.limit = FRAME_BYTES_MAX

    cpdef step(self, event):
        """Move along the table."""
        target = (<dict>self._transitions[self.state]).get(event)
        if target is None:
            what = f"{event_name(event)!r} while the session ({self.role.value}) is {self.state.value!r}"
            if isinstance(event, Local):
                raise LocalProtocolError(f"this node tried {what}")
            raise PeerError(f"{self.who} sent {what}", cause="illegal_message")
        self.state = target

    def due_at(self, settings):
        """When its silence ends it, or it has to say something again, whichever comes first."""
        dead_at = self.heard_at + settings.dead_after
        return dead_at if self.hello is None else min(dead_at, self.heartbeat_at + settings.heartbeat_interval)

    def greeting(
        self, own, store, applied, software, ring, route=messages.Route.DIRECT, system_ms=0,
        placement=(b"", False, 0), address="", scoped=False, residency=b"", versions=(None, None), runs=(),
        default_user=b"",
    ):
        """The frame of this node's hello, which tells the vector `applied`; `ring`: see `Membership.greeting`."""
        hello = messages.Hello(
            messages.PROTOCOL_VERSION, own.cluster, own.region, own.node, store.store_id, store.origin, store.now_ms(),
            dict(applied), software, *ring, route, ANSWERED, fragments=True, system_ms=system_ms,
            placement=placement[0], provisional=placement[1], address=address, ordered_pins=placement[2],
            scoped=scoped, runs=dict(runs), default_user=default_user,
            residency=residency, release=versions[0], version=versions[1], transfers=store.unfinished_transfers(),
        )
        return self.encode(hello)

    def heartbeat(self, store, pending, bint complete, reaches, system_ms, rest_ms, slowdown):
        """The frame of a heartbeat; see `Heartbeat`."""
        age_us = self.clock.age_us(max(self.heartbeat_sent_at, self.heard_at))
        return self.encode(
            HEARTBEAT(
                store.now_ms(), store.last_timestamp, pending, complete, reaches, system_ms, age_us, rest_ms, slowdown
            )
        )

    cpdef bytes encode(self, message):
        """The frame of a message, counted as sent."""
        cdef bytes frame = encode_frame(message)
        self.bytes_sent += len(frame)
        return frame
