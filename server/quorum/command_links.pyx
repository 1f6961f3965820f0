"""Carries the reactor's batches of commands, and their replies, between it and the peer links."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.errors import ProtocolError
from everwrite.server.peers import effects, messages, request_kinds
from everwrite.server.quorum import pending_calls
from everwrite.server.reactor import frontend as ticks
from everwrite.server.util import request_flags

__all__ = ["CommandLinks"]

cdef object COMMANDS = request_kinds.COMMANDS, FIRST_CALL = pending_calls.FIRST_CALL, Forward = messages.Forward
cdef object ForwardAnswered = effects.ForwardAnswered, ForwardReceived = effects.ForwardReceived
cdef int BLOCKING = request_flags.BLOCKING, TICK_MORE = ticks.TICK_MORE, TICK_WROTE = ticks.TICK_WROTE


@cython.final
cdef class CommandLinks:
    """`carrier` is a `Transport`, `name_of` gives a member's name by its number, `other(effect)` gets what is not ours.

    `serving` says by token where replies go: to a callable of (replies, more, refused, wrote_at), or to the request
    (connection, number) of another node. `forwarded` counts the commands that were sent, by node. For `on_write`
    and `on_wait` see `serve_frontend`.
    """

    cdef readonly dict serving, forwarded
    cdef object _frontend, _carrier, _name_of, _other, _on_write, _on_wait
    cdef uint64_t _tokens

    def __init__(self, frontend, carrier, name_of, other, on_write, on_wait):
        self.serving, self.forwarded = {}, {}
        self._frontend, self._carrier, self._name_of, self._other = frontend, carrier, name_of, other
        self._on_write, self._on_wait = on_write, on_wait
        frontend.set_forwarding(self._send_batch, self._served)

    cpdef uint64_t next_token(self) noexcept:
        """A token for `Frontend.serve_forward`."""
        self._tokens += 1
        return self._tokens

    def handle(self, effect):
        """Take what replication says of requests between nodes."""
        if type(effect) is ForwardReceived:
            forward = effect.forward
            if forward.kind == COMMANDS and not <int>forward.flags & BLOCKING:
                self.serve(self.next_token(), forward, (effect.connection, forward.number))
                return
        elif type(effect) is ForwardAnswered and (answer := effect.answer).number < FIRST_CALL:
            try:
                self._frontend.forwarded(answer.number, answer.replies, more=answer.more, refused=answer.refused)
            except ProtocolError as error:
                self._carrier.refuse(effect.connection, str(error))
            return
        self._other(effect)

    cpdef serve(self, token, forward, target):
        """Run the commands of a `Forward`; their replies go to `target`, as in `serving`."""
        self.serving[token] = target
        if not self._frontend.is_draining and self._frontend.serve_forward(
            token, forward.level, forward.protocol, <int64_t>forward.timeout_ms * 1_000_000, forward.requests,
            flags=forward.flags,
        ):
            # At once, even in a write stall: a write must not run after its deadline.
            self.flush()
        else:
            self._served(token, b"", False, "this node accepts no requests now", 0)

    cpdef flush(self):
        """Let the tick serve what it was given at once: another turn of the loop would cost more than it."""
        cdef int state
        if self._frontend.ticking:
            return
        state = self._frontend.tick()
        if state & TICK_WROTE:
            self._on_write()
        if state & TICK_MORE:
            self._frontend.wake_up()
        if self._frontend.waiting:
            self._on_wait()

    def _served(self, token, replies, more, refused, wrote_at):
        target = self.serving[token] if more else self.serving.pop(token)
        if type(target) is tuple:
            self._carrier.answer((<tuple>target)[0], (<tuple>target)[1], replies, more, refused)
        else:
            target(replies, more, refused, wrote_at)

    def _send_batch(self, number, member, level, protocol, int64_t timeout_ns, count, text, flags):
        cdef int64_t timeout_ms = max(1, min(86_400_000, timeout_ns // 1_000_000))
        node = self._name_of(member)
        self.forwarded[node] = self.forwarded.get(node, 0) + count
        self._carrier.forward(node, Forward(number, COMMANDS, level, protocol, timeout_ms, count, text, flags))
