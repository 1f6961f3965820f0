"""Requests that other nodes of the region answer: on which link each went, and what becomes of them when it is lost.

Sans-I/O: methods hand effects to `emit`. What a request holds is the tick's (forwarding.pyx) or the shell's
(remote.py) business, and so is what to do about one that is lost.

Invariants:
- Each request ends once, with a `Forwarded` that says so (`more` False) or with a `ForwardLost`.
- A request's timeout includes its time in the network, and one that arrives after it is refused.
- A link that is being retired takes no new request at either end, so that closing it loses none.
"""

cimport cython
from libc.stdint cimport int64_t

from everwrite.server.replication.protocol.session cimport Session

import logging

import msgspec.structs

from everwrite.errors import PeerError
from everwrite.server.replication.protocol import effects
from everwrite.server.replication.protocol.wire import messages, request_kinds
from everwrite.server.replication.protocol.wire import request_flags
from everwrite.server.replication.protocol.effects import Close, ForwardLost, Log
from everwrite.server.replication.protocol.wire.messages import Forward, Goodbye
from everwrite.server.replication.protocol.peer import called
from everwrite.server.replication.protocol.wire.request_kinds import ACROSS, KINDS, RETIRE, answers

__all__ = ["Forwards"]

# A piece of an answer; a frame may have far more, but heartbeats wait behind it.
PIECE_BYTES = 256 << 10
# The series of forwarded commands, which keep their order. Every other request has a series of its own below this one,
# and an answer's is the number of its request.
cdef object REQUESTS = -1
# Of the request that retires a link. Batches of commands count up from 0, and calls from the next number.
cdef object RETIRE_NUMBER = (1 << 62) - 1
cdef double RETIRE_SECONDS_MAX = 5.0

cdef Py_ssize_t _piece_bytes = PIECE_BYTES
cdef int BLOCKING = request_flags.BLOCKING
cdef object COMMANDS = request_kinds.COMMANDS, Forwarded = messages.Forwarded, SendFrame = effects.SendFrame
cdef object ForwardAnswered = effects.ForwardAnswered, ForwardReceived = effects.ForwardReceived
cdef object replace = msgspec.structs.replace


@cython.final
cdef class Forwards:
    """The requests in flight to other nodes. `links` are the node's connections by number, `region` is its own."""

    def __init__(self, region, peers, links, emit):
        self.sent = 0
        self.lost = 0
        self._region = region
        self._peers = peers
        self._links = links
        self._emit = emit
        # By connection, the numbers of the requests that were sent there and not answered as a whole.
        self._under_way = {}
        # The blocking commands of other nodes that are not answered yet, by connection and number.
        self._blocked = {}
        # The sessions on which commands go, by node, as long as no link is lost.
        self._sessions = {}
        # By connection: since when either end retires it, and the latest deadline of another region's requests on it.
        self._retiring = {}
        self._served_until = {}

    # -- requests of this node --------------------------------------------------------------------

    cpdef list send(self, double now, node, forward):
        """Send a request to a node, by what it is `called`; the effects.

        Without a connection it is lost, unsent; and so is one of a kind that the node's release doesn't know.
        """
        cdef bint commands = forward.kind == COMMANDS
        cdef Session session = self._sessions.get(node) if commands else None
        if session is None and (session := self._session_to(node, forward.kind)) is None:
            return [ForwardLost(forward.number, sent=False)]
        if commands:
            self._sessions[node] = session
        self.sent += 1
        if session.connection not in self._under_way:
            self._under_way[session.connection] = set()
        (<set>self._under_way[session.connection]).add(forward.number)
        # A blocking command waits for as long as its client does, and is cancelled by a message.
        if not <int>forward.flags & BLOCKING:
            forward = replace(forward, sent_us=session.clock.peer_age_us(now))
        series = REQUESTS if commands else REQUESTS - 1 - forward.number
        return [SendFrame(session.connection, session.encode(forward), True, series)]

    def _session_to(self, node, kind):
        region, _, name = node.rpartition("/")
        for peer in self._peers:
            if peer.region == (region or self._region) and peer.node == name:
                link = self._link_to(peer)
                return link.session if link is not None and answers(link.session.hello, kind) else None
        return None

    def _link_to(self, peer):
        """The connection for requests to a peer; of another region, perhaps the one that the peer has dialled."""
        links = (peer.receiver,) if peer.region == self._region else (peer.receiver, peer.sender)
        for link in links:
            if link is not None and link.session.hello is not None and link.session.connection in self._links:
                if link.session.connection not in self._retiring:
                    return link
        return None

    def reachable(self, known=()):
        """The other regions, those `known` besides, each with its nodes that requests can be sent to, sorted."""
        regions = {*known, *[peer.region for peer in self._peers]} - {self._region}
        found = {region: [] for region in sorted(regions)}
        for peer in self._peers:
            if peer.region == self._region or peer.node is None:
                continue
            link = self._link_to(peer)
            hello = link.session.hello if link is not None else None
            if hello is not None:
                found[peer.region].append(called(self._region, peer))
        return {region: sorted(nodes) for region, nodes in found.items()}

    def retire(self, double now, connection):
        """Stop using a link to another region. Returns whether to close it now; else call this again later."""
        cdef Session session
        if connection not in self._retiring:
            # The peer's last request arrives before its answer to this one.
            self._retiring[connection], session = now, self._links[connection].session
            self._under_way.setdefault(connection, set()).add(RETIRE_NUMBER)
            notice = Forward(RETIRE_NUMBER, RETIRE, 0, 2, int(RETIRE_SECONDS_MAX * 1000), 0, b"")
            self._emit(SendFrame(connection, session.encode(notice), True, REQUESTS))
        if now >= self._retiring[connection] + RETIRE_SECONDS_MAX:
            return True
        return not self._under_way.get(connection) and now >= self._served_until.get(connection, now)

    def is_retiring(self, connection):
        """Whether a link takes no more requests."""
        return connection in self._retiring

    def link_lost(self, connection):
        """A connection is over: nothing more is answered there, and its blocking commands are cancelled."""
        self._sessions.clear()
        self._retiring.pop(connection, None)
        self._served_until.pop(connection, None)
        for number in sorted(self._under_way.pop(connection, set()) - {RETIRE_NUMBER}):
            self.lost += 1
            self._emit(ForwardLost(number, sent=True))
        for at in [at for at in self._blocked if at[0] == connection]:
            self._emit(ForwardReceived(connection, replace(self._blocked.pop(at), count=0)))

    # -- both ways --------------------------------------------------------------------------------

    cdef received(self, double now, Session session, forward):
        """Take another node's `Forward`. Raises `PeerError`."""
        cdef int64_t left_ms, late_us
        kind = forward.kind
        if kind == RETIRE:
            self._retiring.setdefault(session.connection, now)
            self._decline(session, forward, "")
            return
        if kind != COMMANDS and kind not in KINDS:
            self._decline(session, forward, f"this node's release doesn't know requests of kind {kind}: upgrade it")
            return
        if session.identity is None or (session.identity.region != self._region and kind not in ACROSS):
            raise PeerError(f"{session.who} has forwarded requests, but is of another region", cause="illegal_message")
        if kind != COMMANDS and session.identity.region != self._region:
            until = now + forward.timeout_ms / 1000.0
            self._served_until[session.connection] = max(until, self._served_until.get(session.connection, until))
            if session.connection in self._retiring:
                self._decline(session, forward, "the connection is about to close")
                return
        if sent_us := forward.sent_us:
            late_us = max(0, session.clock.age_us(now) - sent_us)
            left_ms = <int64_t>forward.timeout_ms - late_us // 1000
            if left_ms <= 0:
                self._decline(session, forward, "the request arrived after its deadline")
                return
            forward = replace(forward, timeout_ms=left_ms, sent_us=0)
        if <int>forward.flags & BLOCKING and forward.count:
            self._blocked[session.connection, forward.number] = forward
        self._emit(ForwardReceived(session.connection, forward))

    def _decline(self, session, forward, reason):
        for effect in self.answer(session.connection, forward.number, b"", False, reason):
            self._emit(effect)

    cdef answered(self, Session session, message):
        """Take a `Forwarded`. Raises `PeerError`."""
        cdef set waiting = self._under_way.get(session.connection)
        if waiting is None or message.number not in waiting:
            raise PeerError(
                f"{session.who} has answered request {message.number}, which it wasn't sent", cause="illegal_message"
            )
        if not message.more:
            waiting.remove(message.number)
        if message.number != RETIRE_NUMBER:
            self._emit(ForwardAnswered(session.connection, message))

    def refuse(self, connection, reason):
        """End a connection whose node has answered with what is no answer; the effects."""
        link = self._links.get(connection)
        if link is None:
            return []
        goodbye = link.session.encode(Goodbye("illegal_message", reason[:1000]))
        text = f"{link.session.who} was disconnected: {reason}"
        return [
            Log(logging.WARNING, "illegal_message", text, {"peer": str(link.session.identity)}),
            SendFrame(connection, goodbye, urgent=True),
            Close(connection, reason),
        ]

    # -- requests of other nodes ------------------------------------------------------------------

    cpdef list answer(self, connection, number, bytes replies, bint more=False, refused=""):
        """Answer a request, or a part of it; the effects. A connection that is gone is owed nothing."""
        cdef Py_ssize_t start = 0, size = len(replies)
        cdef Session session
        cdef list frames = []
        link = self._links.get(connection)
        if self._blocked and not more:
            self._blocked.pop((connection, number), None)
        if link is None:
            return []
        session = link.session
        while size - start > _piece_bytes:
            frame = session.encode(Forwarded(number, replies[start : start + _piece_bytes], True, ""))
            frames.append(SendFrame(connection, frame, True, number))
            start += _piece_bytes
        frame = session.encode(Forwarded(number, replies[start:] if start else replies, more, refused))
        frames.append(SendFrame(connection, frame, True, number))
        return frames
