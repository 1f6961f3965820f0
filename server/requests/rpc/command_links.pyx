"""Carries the reactor's batches of commands, and their replies, between it and the peer links."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.routing.routes cimport FIRST_AWAY

import secrets
from functools import lru_cache

from everwrite.errors import ProtocolError
from everwrite.server.common.util.callers import CALLER
from everwrite.server.replication.protocol import effects
from everwrite.server.replication.protocol.wire import messages, request_kinds
from everwrite.server.replication.protocol.wire import request_flags
from everwrite.server.requests.rpc import pending_calls
from everwrite.server.requests.reactor.callers import sole_caller

__all__ = ["BatchSender", "CommandLinks"]

cdef object COMMANDS = request_kinds.COMMANDS, FIRST_CALL = pending_calls.FIRST_CALL, Forward = messages.Forward
cdef object ForwardAnswered = effects.ForwardAnswered, ForwardReceived = effects.ForwardReceived
cdef int BLOCKING = request_flags.BLOCKING, BOUNDED = request_flags.BOUNDED, PACED = request_flags.PACED
cdef int CONGESTED = request_flags.CONGESTED, RELAY = request_flags.RELAY
cdef object runs_of = lru_cache(maxsize=1024)(sole_caller)
cdef dict _NO_OPTIONS = {}
cdef bytes NO_MEMORY = b"-ERR the node's memory for requests is used up; try again later\r\n"

cdef enum:
    # Unsent on a link. At twice as much it is no longer read, which also delays acknowledgements.
    CONGESTED_BYTES = 4 << 20


@cython.final
cdef class _Collector:
    """Joins the replies to a batch of this node for `done`, which if `detailed` also gets (refused, wrote_at)."""

    cdef object done
    cdef bint detailed
    cdef list pieces                        # None until a reply is not the last

    cdef int take(self, replies, bint more, bint refused, wrote_at) except -1:
        if more:
            self.pieces = self.pieces or []
            self.pieces.append(replies)
            return 0
        if self.pieces is not None:
            replies = b"".join([*self.pieces, replies])
        if self.detailed:
            self.done(replies, refused, wrote_at)
        else:
            self.done(replies)
        return 0


@cython.final
cdef class BatchSender:
    """Sends batches and replies. `carrier` is a `Transport`, `name_of` gives a member's name by its number.

    `serving` says by token where replies go: to a `_Collector`, a callable of (replies, more, refused, wrote_at), or
    the request (connection, number) of another node. `forwarded` counts the commands that were sent, by node. `calls`
    has, by token, what sends a call that the reactor routes: a callable of (batch number, node).
    `send_away(member, forward)` sends a batch to another region.
    """

    cdef readonly dict serving, forwarded, calls
    cdef readonly object carrier
    cdef object _name_of, _send_away
    cdef object _callers                    # the frontend's, once `CommandLinks` has connected the two
    cdef bytes _place                       # this node's name in callers
    cdef uint64_t _tokens
    cdef readonly uint64_t request_base     # a batch's number plus this is its id in the region

    def __init__(self, carrier, name_of, send_away):
        self.serving, self.forwarded, self.calls = {}, {}, {}
        self.request_base = secrets.randbits(62)
        self.carrier, self._name_of, self._send_away = carrier, name_of, send_away

    cpdef uint64_t next_token(self) noexcept:
        """A token for `ForwardedBatches.serve_forward`."""
        self._tokens += 1
        return self._tokens

    cpdef on_served(self, token, replies, more, refused, wrote_at):
        """Pass replies on to the target of `token`."""
        target = self.serving[token] if more else self.serving.pop(token)
        if not more and self._callers is not None:
            self._callers.served.pop(token, None)
        if type(target) is _Collector:
            (<_Collector>target).take(replies, more, refused, wrote_at)
        elif type(target) is tuple:
            self.carrier.answer((<tuple>target)[0], (<tuple>target)[1], replies, more, refused)
        else:
            target(replies, more, refused, wrote_at)

    def send_call(self, number, member, token):
        """Have a call sent to the member that the reactor has chosen. False: it was cancelled."""
        if token not in self.calls:
            return False
        self.calls[token](number, self._name_of(member))
        return True

    def send_batch(
        self, number, member, level, protocol, int64_t timeout_ns, count, text, int flags, tenure=0, clients=b""
    ):
        """Send a batch to a member."""
        cdef int64_t timeout_ms = max(1, min(86_400_000, timeout_ns // 1_000_000))
        request_id = self.request_base + <uint64_t>number if tenure else 0
        flags |= 0 if flags & (BLOCKING | RELAY) else BOUNDED
        callers = b"" if self._callers is None else self._callers.of_batch(number, self._place)
        forward = Forward(
            number, COMMANDS, level, protocol, timeout_ms, count, text, flags, 0, request_id, tenure, callers, clients
        )
        if member >= FIRST_AWAY:
            self._send_away(member, forward)
            return
        node = self._name_of(member)
        self.forwarded[node] = self.forwarded.get(node, 0) + count
        self.carrier.forward(node, forward)


@cython.final
cdef class CommandLinks:
    """Hands `frontend` the batches of this node and of others, and other nodes' replies.

    `other(effect)` gets the effects that are neither. `place` is this node's name in the callers that it sends.
    """

    cdef BatchSender _sender
    cdef object _frontend, _batches, _carrier, _other

    def __init__(self, frontend, BatchSender sender not None, other, bytes place=b""):
        self._frontend, self._sender, self._carrier, self._other = frontend, sender, sender.carrier, other
        if frontend is not None:
            self._batches = frontend.batches
            sender._callers, sender._place = frontend.command_stats.callers, place

    def handle(self, effect):
        """Take what replication says of requests between nodes."""
        if type(effect) is ForwardReceived:
            forward = effect.forward
            if forward.kind == COMMANDS and not <int>forward.flags & BLOCKING:
                self.serve(self._sender.next_token(), forward, (effect.connection, forward.number))
                return
        elif type(effect) is ForwardAnswered and (answer := effect.answer).number < FIRST_CALL:
            try:
                self._batches.forwarded(answer.number, answer.replies, more=answer.more, refused=answer.refused)
            except ProtocolError as error:
                self._carrier.refuse(effect.connection, str(error))
            return
        self._other(effect)

    cpdef serve(self, token, forward, target, dict options=_NO_OPTIONS):
        """Run the commands of a `Forward`; their replies go to `target`, as in `BatchSender.serving`.

        `options`: further ones of `ForwardedBatches.serve_forward`.
        """
        cdef int flags = <int>forward.flags & ~CONGESTED
        if flags & (BOUNDED | PACED) == BOUNDED and type(target) is tuple:
            flags |= CONGESTED if self._carrier.unsent((<tuple>target)[0]) > CONGESTED_BYTES else 0
        self._sender.serving[token] = target
        if forward.callers:
            self._sender._callers.served[token] = forward.callers
        if not self._frontend.is_draining and self._batches.serve_forward(
            token, forward.level, forward.protocol, <int64_t>forward.timeout_ms * 1_000_000, forward.requests,
            flags=flags, expires=True, request_id=forward.request_id, tenure=forward.tenure, clients=forward.clients,
            **options,
        ):
            # At once, even in a write stall, which could outlast the deadline.
            self._frontend.serve()
        else:
            self._sender.on_served(token, b"", False, "this node accepts no requests now", 0)

    def submit(self, text, level, double seconds, done, bint cached=False, bytes caller=b""):
        """Queue one command in RESP3 for the next tick. `done` gets its reply, or b"" if it was not run.

        With `cached` it runs at its default level instead of `level`, and the cache may answer it. `caller` replaces
        `CALLER`.
        """
        token = self._sender.next_token()
        taken = self._batches.serve_forward(
            token, 0 if cached else level, 3, _timeout_ns(seconds), text, roams=True, bypass=not cached
        )
        self._collect(token, taken, done, False, caller or CALLER.get())

    def run(self, text, level, protocol, double seconds, done, token=0, **options):
        """Queue commands for the next tick, with the `options` of `ForwardedBatches.serve_forward`.

        `done` gets their replies, whether those without one were refused, and the members that ran their writes.
        """
        token = token or self._sender.next_token()
        taken = self._batches.serve_forward(token, level, protocol, _timeout_ns(seconds), text, **options)
        self._collect(token, taken, done, True, CALLER.get())

    cdef int _collect(self, token, bint taken, done, bint detailed, bytes caller) except -1:
        cdef _Collector collector = _Collector.__new__(_Collector)
        collector.done, collector.detailed = done, detailed
        if not taken:
            return collector.take(NO_MEMORY, False, False, 0)
        self._sender.serving[token] = collector
        if caller:
            self._sender._callers.served[token] = runs_of(caller)
        return 0


cdef object _timeout_ns(double seconds):
    # A timeout of 0 would be the default.
    return max(1, int(seconds * 1e9))
