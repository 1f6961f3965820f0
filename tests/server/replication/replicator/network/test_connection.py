"""What waits on a connection: its order, how much it may be, and when a slow peer is given up."""

from __future__ import annotations

from typing import cast
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from everwrite.server.replication.protocol.effects import SendFrame
from everwrite.server.replication.protocol.wire.outbox import OUTBOX_BYTES_MAX, WRITE_BYTES
from everwrite.server.replication.replicator.network.connection import SEND_SECONDS, PeerConnection
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket
from everwrite.server.replication.replicator.network.watchdog import Watchdog

STEP_SECONDS = 0.1
LONG = WRITE_BYTES


class Socket:
    """What a `TlsSocket` is to a connection; the other side takes so many bytes a second."""

    def __init__(self, rate: float = 0.0) -> None:
        self.rate = rate
        self.untaken = 0.0
        self.written: list[bytes] = []

    @property
    def waiting(self) -> bool:
        return self.untaken > 0

    def write(self, data: memoryview) -> None:
        self.written.append(bytes(data))
        self.untaken += len(data)

    async def flush(self) -> None:
        while self.waiting:
            await trio.sleep(STEP_SECONDS)
            self.untaken = max(0.0, self.untaken - self.rate * STEP_SECONDS)

    async def aclose(self) -> None:
        pass


class Peer:
    """A connection that has sent its hello."""

    def __init__(self, rate: float = 0.0) -> None:
        self.socket = Socket(rate)
        self.signs = 0
        self.connection = PeerConnection(1, cast(TlsSocket, self.socket), self._note, Mock(watchdog=Watchdog()))
        self.send(b"hello")
        self.connection.pump(0.0)

    def _note(self) -> None:
        self.signs += 1

    def send(self, data: bytes, *, urgent: bool = False, series: int | None = None) -> None:
        self.connection.outbox.put(SendFrame(1, data, urgent, series))

    def next(self) -> bytes:
        """What leaves next, once the socket has taken what was written."""
        self.socket.untaken = 0
        before = len(self.socket.written)
        self.connection.pump(0.0)
        return b"".join(self.socket.written[before:])


@pytest.mark.trio
async def test_short_messages_get_ahead_of_the_pieces_of_a_long_answer() -> None:
    peer = Peer()
    pieces = [bytes([number]) * LONG for number in range(3)]
    for piece in pieces:
        peer.send(piece, urgent=True, series=7)
    peer.send(b"end", urgent=True, series=7)
    assert peer.next() == pieces[0]
    peer.send(b"heartbeat", urgent=True)
    peer.send(b"another answer", urgent=True, series=8)
    assert peer.next() == b"heartbeatanother answer"
    assert [peer.next() for _ in range(3)] == [pieces[1], pieces[2], b"end"]
    assert peer.connection.outbox.size == 0


@pytest.mark.trio
async def test_long_answers_and_the_log_take_turns() -> None:
    peer = Peer()
    for number in (1, 2):
        for series in (7, 8):
            peer.send(b"%d" % series * LONG, urgent=True, series=series)
        peer.send(b"%d" % number * LONG)
    assert [peer.next()[:1] for _ in range(6)] == [b"7", b"8", b"1", b"7", b"8", b"2"]


def test_the_goodbye_comes_last() -> None:
    async def main() -> None:
        peer = Peer()
        peer.send(b"goodbye")
        for number in range(3):
            peer.send(b"%d" % number * LONG, urgent=True, series=7)
        peer.connection.close()
        assert [peer.next()[:1] for _ in range(4)] == [b"0", b"1", b"2", b"g"]

    trio.run(main)


@pytest.mark.trio
async def test_nothing_gets_ahead_of_the_hello() -> None:
    socket = Socket()
    connection = PeerConnection(1, cast(TlsSocket, socket), lambda: None, Mock(watchdog=Watchdog()))
    connection.outbox.put(SendFrame(1, b"hello"))
    connection.outbox.put(SendFrame(1, b"heartbeat", urgent=True))
    connection.pump(0.0)
    assert socket.written == [b"helloheartbeat"]


@pytest.mark.trio
@pytest.mark.parametrize("series", [None, 7])
async def test_a_peer_is_heard_while_one_large_value_goes_to_it_and_not_while_two_do(series: int | None) -> None:
    peer = Peer()
    size = 2 * OUTBOX_BYTES_MAX
    peer.send(bytes(size), urgent=series is not None, series=series)
    assert not peer.connection.outbox.is_full()
    peer.next()
    assert not peer.connection.outbox.is_full()  # with a part of it begun
    peer.send(bytes(size))
    assert peer.connection.outbox.is_full()


def lasts(rate: float) -> tuple[float, int]:
    """How long a connection lasts whose peer takes two pieces at this rate, and how often that was seen."""

    async def main() -> tuple[float, int]:
        peer = Peer(rate)
        peer.send(bytes(2 * WRITE_BYTES))
        began = trio.current_time()
        with trio.move_on_after(1e6):
            try:
                await peer.connection.write()
            except trio.TooSlowError:
                return trio.current_time() - began, peer.signs
        assert peer.connection.outbox.size == 0
        return 1e6, peer.signs

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.slow
def test_a_slow_peer_is_given_up_only_when_it_takes_nothing_at_all() -> None:
    seconds, signs = lasts(1000.0)
    assert seconds == 1e6
    assert signs > 2 * WRITE_BYTES / 1000.0 / 2
    seconds, signs = lasts(0.0)
    assert SEND_SECONDS <= seconds <= SEND_SECONDS + 2
    assert signs == 0
