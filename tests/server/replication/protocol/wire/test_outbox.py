"""Fragments and flow control: what leaves an outbox, and how long control frames wait on a modelled link."""

from __future__ import annotations

import heapq
import itertools
import math
import struct
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everwrite.errors import ProtocolError
from everwrite.server.replication.protocol.effects import SendFrame
from everwrite.server.replication.protocol.wire.codec import (
    FRAME_BYTES_MAX,
    FrameDecoder,
    OversizedError,
    Reassembler,
    encode_frame,
)
from everwrite.server.replication.protocol.wire.messages import LANES, Forwarded, Fragment, Message, Probe, Taken
from everwrite.server.replication.protocol.wire.outbox import OUTBOX_BYTES_MAX, Outbox
from everwrite.server.replication.protocol.wire.send_window import WINDOW_BYTES_FIRST, SendWindow

MB = 1_000_000


class Wire:
    """An outbox that has sent its hello, and the peer that reads from it."""

    def __init__(self, *, fragments: bool = True) -> None:
        self.outbox = Outbox()
        self.messages: list[Message] = []
        self.probes: list[int] = []
        self._decoder, self._reassembler = FrameDecoder(FRAME_BYTES_MAX), Reassembler() if fragments else None
        self.put(Taken(0))
        self.read()
        self.messages.clear()
        if fragments:
            self.outbox.delivered(0.0, 0)

    def put(self, message: Message, *, urgent: bool = False, series: int | None = None) -> None:
        self.outbox.put(SendFrame(1, encode_frame(message), urgent, series))

    def read(self) -> int:
        """Read what the outbox releases; return the number of bytes."""
        size = 0
        while piece := self.outbox.take(0.0):
            size += len(piece)
            self._decoder.feed(piece)
            while (message := self._decoder.next_message()) is not None:
                if isinstance(message, Probe):
                    self.probes.append(message.position)
                elif not isinstance(message, Fragment) or self._reassembler is None:
                    self.messages.append(message)
                elif (whole := self._reassembler.add(message)) is not None:
                    self.messages.append(whole)
        return size

    def drain(self) -> None:
        self.read()
        while self.probes:
            self.outbox.delivered(0.0, self.probes.pop(0))
            self.read()


def value(size: int, number: int = 0) -> Forwarded:
    return Forwarded(number, bytes(size), more=False)


@given(
    st.lists(st.tuples(st.integers(-2, LANES + 2), st.sampled_from((0, 20_000, 65_000, 300_000)), st.booleans())),
    st.booleans(),
)
def test_every_frame_arrives_in_the_order_of_its_queue(frames: list[tuple[int, int, bool]], fragments: bool) -> None:
    wire = Wire(fragments=fragments)
    for number, (queue, size, read) in enumerate(frames):
        wire.put(value(size, number), urgent=queue != -2, series=queue if queue >= 0 else None)
        if read:
            wire.read()
    wire.drain()
    arrived = [(each.number, len(each.replies)) for each in wire.messages if isinstance(each, Forwarded)]
    assert sorted(arrived, key=lambda each: frames[each[0]][0]) == sorted(
        ((number, frame[1]) for number, frame in enumerate(frames)), key=lambda each: frames[each[0]][0]
    )
    assert wire.outbox.size == 0


def test_control_frames_and_other_series_overtake_a_large_value() -> None:
    wire = Wire()
    wire.put(value(8 * MB, 1))
    assert wire.read() < WINDOW_BYTES_FIRST + 1000
    wire.put(Taken(1), urgent=True)
    wire.read()
    assert wire.messages == [Taken(1)]
    wire.put(value(100_000, 2), urgent=True, series=2)
    wire.drain()
    assert wire.messages[1:] == [value(100_000, 2), value(8 * MB, 1)]


def test_before_the_handshake_a_peer_gets_whole_frames_and_no_probes() -> None:
    wire = Wire(fragments=False)
    wire.put(value(MB))
    wire.read()
    assert (wire.messages, wire.probes) == ([value(MB)], [])


def test_a_full_or_closing_outbox_does_not_wait_for_receipts() -> None:
    wire = Wire()
    for number in range(OUTBOX_BYTES_MAX // MB + 4):
        wire.put(value(MB, number))
    assert wire.outbox.is_full()
    wire.read()
    assert wire.outbox.size
    assert not wire.outbox.is_full()
    wire.outbox.close()
    wire.read()
    assert wire.outbox.size == 0


@pytest.mark.parametrize(
    ("data", "error", "text"),
    [
        (struct.pack("<I", FRAME_BYTES_MAX + 1), OversizedError, "over the limit"),
        (encode_frame(Taken(1)) + b"x", ProtocolError, "after the end of its frame"),
        (encode_frame(Fragment(0, b"x")), ProtocolError, "another fragment"),
        (b"\x01\x00\x00\x00\xc1", ProtocolError, "no valid message"),
    ],
)
def test_bad_fragments_are_refused(data: bytes, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        Reassembler().add(Fragment(0, data))


def saturate(rate: float, rtt: Callable[[float], float], seconds: float, turn: float = 0.0) -> tuple[float, float]:
    """Send without pause; return the link's utilisation and its longest queue, in seconds, in the second half.

    `rtt` gives the round trip at a time. The peer reads only every `turn` seconds.
    """
    window, now, busy_until, queue, half = SendWindow(), 0.0, 0.0, 0.0, 0
    receipts: list[tuple[float, int]] = []
    while now < seconds:
        while True:
            if (position := window.probe(now)) is not None:
                at = max(busy_until, now) + rtt(now)
                heapq.heappush(receipts, (math.ceil(at / turn) * turn if turn else at, position))
            if not window.is_open():
                break
            busy_until = max(busy_until, now) + window.chunk_bytes() / rate
            window.sent += window.chunk_bytes()
        if now < seconds / 2:
            half = window.sent
        else:
            queue = max(queue, busy_until - now)
        now, position = heapq.heappop(receipts)
        window.receipt(now, position)
    return (window.sent - half) / (rate * seconds / 2), queue


@pytest.mark.parametrize(("rate", "rtt"), [*itertools.product((0.25 * MB, MB, 50 * MB), (0.001, 0.05, 0.25))])
def test_the_window_fills_a_link_and_keeps_its_queue_short(rate: float, rtt: float) -> None:
    utilisation, queue = saturate(rate, lambda _: rtt, 30.0)
    assert utilisation > 0.9
    assert queue < 0.8


def test_the_window_recovers_when_the_path_becomes_longer() -> None:
    assert saturate(10 * MB, lambda now: 0.001 if now < 5 else 0.4, 60.0)[0] > 0.9


def test_a_busy_peer_does_not_shrink_the_window() -> None:
    assert saturate(20 * MB, lambda _: 0.001, 30.0, turn=0.3)[0] > 0.9


@pytest.mark.parametrize(
    ("rtt", "pause", "chunk"), [(0.001, 0.0, 256 << 10), (0.06, 0.0, 64 << 10), (0.001, 1.0, 64 << 10)]
)
def test_an_underused_window_grows_only_on_a_link_that_has_proved_fast(rtt: float, pause: float, chunk: int) -> None:
    window, now = SendWindow(), 0.0
    for _ in range(100):
        window.sent += window.chunk_bytes()
        window.receipt(now + rtt, window.probe(now))
        now += rtt + pause
    assert window.chunk_bytes() == chunk
    assert window.size < 5 * chunk
