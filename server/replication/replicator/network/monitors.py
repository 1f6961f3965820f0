"""Monitor connections: a stalled node signals on them that it is busy, and can be asked to kill its script.

Each node dials one to every node whose log it follows. docs/internals/protocols/leases.md has the protocol.
"""

import logging
import math
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from everwrite.errors import PeerError
from everwrite.server.common.settings.certs import peer_identity
from everwrite.server.common.util.addresses import split_address
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.wire.codec import encode_frame
from everwrite.server.replication.protocol.wire.messages import Monitor
from everwrite.server.replication.replicator.network.connection import CONNECTION_ERRORS
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket
from everwrite.server.replication.replicator.network.watchdog import SIGNAL, Watchdog

__all__ = ["Monitors"]

logger = logging.getLogger("everwrite.replication")

# Long, because the peer may be overloaded. If it is dead, its replication link ends, which cancels the dial.
DIAL_SECONDS: Final = 30.0
REDIAL_SECONDS: Final = 1.0
# A peer counts as busy for so long after its last signal.
BUSY_SECONDS: Final = 1.0
READ_BYTES: Final = 4096
ANSWER_BYTES_MAX: Final = 1024
KILL_SCRIPT: Final = b"S"
KILL_FUNCTION: Final = b"F"


@dataclass(slots=True, eq=False)
class _Watched:
    """A dialled connection. `waiting`: where the answers to its kill requests go, in order."""

    tls: TlsSocket
    far: bool
    busy_until: float = -math.inf
    waiting: deque[Callable[[bytes], object]] = field(default_factory=deque)


class Monitors:
    """Both ends of a node's monitor connections."""

    def __init__(self, watchdog: Watchdog) -> None:
        self._watchdog = watchdog
        self._watched: set[_Watched] = set()
        self._served: set[TlsSocket] = set()

    # -- the dialling end

    async def watch(
        self,
        address: str,
        expected: Identity,
        context: Callable[[], ssl.SSLContext],
        on_busy: Callable[[], object],
        *,
        far: bool,
    ) -> None:
        """Call `on_busy` whenever the peer `expected` signals. Redials until cancelled.

        A `far` peer is in another region: it defers no timeouts, and gets no kill requests.
        """
        while True:
            try:
                with trio.fail_after(DIAL_SECONDS) as dialling:
                    stream = await trio.open_tcp_stream(*split_address(address))
                    with closing(TlsSocket(stream, context())) as tls:
                        await tls.handshake()
                        if Identity(*peer_identity(tls)) != expected:
                            raise PeerError(f"{address} has another node's certificate", cause="identity")
                        tls.write(encode_frame(Monitor()))
                        await tls.flush()
                        dialling.deadline = math.inf
                        await self._receive(_Watched(tls, far), on_busy)
            except (*CONNECTION_ERRORS, trio.TooSlowError, PeerError) as error:
                # The replication link reports the same faults.
                logger.debug("no busy signals from peer %s: %r", expected, error)
            await trio.sleep(REDIAL_SECONDS)

    async def _receive(self, watched: _Watched, on_busy: Callable[[], object]) -> None:
        self._watched.add(watched)
        rest = b""
        try:
            while (data := watched.tls.read_now(READ_BYTES)) != b"":
                if data is None:
                    await watched.tls.readable()
                    continue
                *answers, rest = (rest + data.replace(SIGNAL, b"")).split(b"\r\n")
                if len(answers) > len(watched.waiting) or len(rest) > ANSWER_BYTES_MAX:
                    raise PeerError("it sent something other than signals and answers", cause="garbage")
                if SIGNAL in data:
                    if not watched.far:
                        watched.busy_until = trio.current_time() + BUSY_SECONDS
                        self._watchdog.note_stall()
                    on_busy()
                for answer in answers:
                    watched.waiting.popleft()(answer)
                await trio.lowlevel.checkpoint()
        finally:
            self._watched.remove(watched)
            while watched.waiting:
                watched.waiting.popleft()(b"")

    def request_kill(self, is_function: bool, done: Callable[[bytes], object]) -> bool:
        """Ask the busy peers to kill their script. Returns False, with nothing done, if no peer is busy.

        `done` is called once, later: with the first RESP line that a peer replies, without its line end, or with b"" if
        none of them runs a script.
        """
        now = trio.current_time()
        busy = [watched for watched in self._watched if now < watched.busy_until]
        missing = len(busy)

        def answered(answer: bytes) -> None:
            nonlocal missing
            missing -= 1
            if missing == 0 or (answer and missing > 0):
                missing = 0
                done(answer)

        for watched in busy:
            watched.waiting.append(answered)
            with suppress(*CONNECTION_ERRORS):  # `_receive` meets the same fault, and answers
                watched.tls.write(KILL_FUNCTION if is_function else KILL_SCRIPT)
        return bool(busy)

    # -- the accepting end

    async def serve(self, tls: TlsSocket, *, far: bool) -> None:
        """Signal on an accepted connection until it ends. Nothing else may read from it or write to it."""
        if tls.descriptor < 0:
            return
        self._watchdog.add(tls, far=far)
        self._served.add(tls)
        try:
            with suppress(*CONNECTION_ERRORS):
                # While this task runs, no script does.
                while tls in self._served and self._answer(tls, lambda _is_function: b""):
                    await trio.lowlevel.checkpoint()
                    if not tls.buffered:
                        await tls.readable()
        finally:
            self.forget(tls)

    def forget(self, tls: TlsSocket) -> None:
        """Stop signalling on a connection. Call it before the socket is closed; an unknown one is ignored."""
        if tls in self._served:
            self._served.remove(tls)
            self._watchdog.remove(tls)

    def answer_kills(self, kill: Callable[[bool], bytes]) -> None:
        """From within a script: answer each waiting request with the RESP line that `kill(is_function)` returns."""
        for tls in self._served:
            with suppress(*CONNECTION_ERRORS):  # `serve` meets the same fault
                self._answer(tls, kill)

    def _answer(self, tls: TlsSocket, kill: Callable[[bool], bytes]) -> bool:
        """Answer the requests that have arrived. Returns False once the connection is to end."""
        if (requests := tls.read_now(READ_BYTES)) is None:
            return True
        if not requests or requests.translate(None, KILL_SCRIPT + KILL_FUNCTION):
            return False
        return self._watchdog.send(tls, b"".join(kill(each in KILL_FUNCTION) + b"\r\n" for each in requests))
