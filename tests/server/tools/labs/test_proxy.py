"""The links of a lab: delay and order under a virtual clock, partitions over real sockets."""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import AsyncIterator

import pytest
import trio

from everwrite.server.tools.labs.delay_lines import CHUNK_BYTES, DelayLine
from everwrite.server.tools.labs.proxy import Link
from tests.support import eventually_async, free_port


@pytest.fixture
def ends():
    """A writer, a line with a delay of 4 s and room for 100 bytes, and a reader."""
    writer, source, sink, reader = sockets = (*socket.socketpair(), *socket.socketpair())
    for sock in sockets:
        sock.setblocking(False)
    yield writer, DelayLine(source, sink, 4.0, lambda: None, bytes_max=100), reader
    for sock in sockets:
        sock.close()


def step(line: DelayLine, now: float) -> float:
    line.readable = line.writable = True
    return line.step(now)


def test_every_chunk_takes_the_delay_and_keeps_its_place(ends) -> None:
    writer, line, reader = ends
    for number in range(3):
        writer.send(b"%d" % number)
        assert step(line, number) == 4
    assert line.carried_bytes == 0
    assert [(line.step(now), reader.recv(9)) for now in (4, 5, 6)] == [(5, b"0"), (6, b"1"), (math.inf, b"2")]


def test_what_is_on_its_way_is_bounded(ends) -> None:
    writer, line, reader = ends
    for _ in range(4):
        writer.send(b"x" * 60)
        step(line, 0)
    assert line.in_flight_bytes == 120
    assert [line.step(now) for now in (4, 4, 8)] == [4, 8, math.inf]
    assert (len(reader.recv(999)), line.in_flight_bytes) == (240, 0)


def test_a_reader_that_stops_stops_the_writer(ends) -> None:
    writer, line, _ = ends

    def flood() -> None:
        for now in range(0, 4000, 4):
            writer.send(bytes(8000))
            step(line, now)

    with pytest.raises(BlockingIOError):
        flood()
    assert not line.writable
    assert line.in_flight_bytes <= 100 + CHUNK_BYTES


@pytest.mark.parametrize("reset", [False, True])
def test_the_end_of_a_stream_and_a_reset_travel_as_long_as_bytes(ends, reset: bool) -> None:
    writer, line, _ = ends
    if reset:
        line.source.send(b"unread")
    writer.close()
    assert (step(line, 0), line.ended, line.broken) == (4, False, False)
    assert (step(line, 4), line.ended, line.broken) == (math.inf, not reset, reset)


class Target:
    """Stands for a node's peer port: echoes, and remembers what arrived."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.connections = 0
        self.port = 0

    async def handle(self, stream: trio.SocketStream) -> None:
        self.connections += 1
        with contextlib.suppress(trio.BrokenResourceError):
            async with stream:
                while data := await stream.receive_some():
                    self.received += data
                    await stream.send_all(data)


@contextlib.asynccontextmanager
async def linked(delay_seconds: float = 0.0) -> AsyncIterator[tuple[Link, Target]]:
    target = Target()
    async with trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        target.port = listeners[0].socket.getsockname()[1]
        nursery.start_soon(trio.serve_listeners, target.handle, listeners)
        link = Link("a", "b", target.port, delay_seconds)
        nursery.start_soon(link.run)
        with trio.fail_after(60):
            yield link, target
        nursery.cancel_scope.cancel()


async def dial(link: Link) -> trio.SocketStream:
    # Without a checkpoint, at which the link could already reset the connection.
    return trio.SocketStream(trio.socket.from_stdlib_socket(socket.create_connection(("127.0.0.1", link.port))))


async def exchange(stream: trio.SocketStream, data: bytes) -> None:
    await stream.send_all(data)
    back = b""
    while len(back) < len(data):
        chunk = await stream.receive_some()
        assert chunk
        back += chunk
    assert back == data


async def until_reset(stream: trio.SocketStream) -> bytes:
    """What arrives before the connection is reset. Fails when it ends in order instead."""
    rest = b""
    while True:
        try:
            data = await stream.receive_some()
        except trio.BrokenResourceError:
            return rest
        assert data, "the connection ended in order"
        rest += data


def test_a_link_carries_both_directions_whole() -> None:
    async def main() -> None:
        async with linked(0.001) as (link, target), await dial(link) as stream:
            payload = bytes(range(256)) * 8192
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.send_all, payload)
                back = bytearray()
                while len(back) < len(payload):
                    back += await stream.receive_some()
            assert back == payload == target.received
            assert link.statistics().connections == 1
            await stream.send_eof()
            assert await stream.receive_some() == b""
            await eventually_async(lambda: link.statistics().connections == 0)
            assert link.statistics().in_flight_bytes == 0

    trio.run(main)


def test_a_cut_loses_everything_and_heal_resets() -> None:
    async def main() -> None:
        async with linked() as (link, target), await dial(link) as stream:
            await exchange(stream, b"before")
            link.cut()
            link.cut()
            assert link.statistics().cut
            await stream.send_all(b"during")
            during = await dial(link)
            await during.send_all(b"hello?")
            link.heal()
            link.heal()
            assert await until_reset(stream) == b""
            assert await until_reset(during) == b""
            async with during, await dial(link) as after:
                await exchange(after, b"after")
            assert target.received == b"beforeafter"
            assert target.connections == 2
            assert not link.statistics().cut

    trio.run(main)


def test_what_was_on_its_way_at_the_cut_is_lost() -> None:
    async def main() -> None:
        async with linked(3600.0) as (link, target), await dial(link) as stream:
            await stream.send_all(b"never")
            await eventually_async(lambda: link.statistics().in_flight_bytes == 5)
            link.cut()
            link.heal()
            assert await until_reset(stream) == b""
            await eventually_async(lambda: link.statistics().connections == 0)
            assert target.received == b""

    trio.run(main)


def test_the_end_of_a_process_does_not_pass_a_cut() -> None:
    async def main() -> None:
        async with linked() as (link, target), await dial(link) as stream:
            await exchange(stream, b"x")
            link.cut()
            # The target's side closes; a partition must not show it, so that only heal ends the connection.
            await stream.send_eof()
            link.heal()
            assert await until_reset(stream) == b""
            assert target.received == b"x"

    trio.run(main)


def test_cutting_and_healing_over_and_over_leaves_a_working_link() -> None:
    async def main() -> None:
        async with linked() as (link, _):
            for _ in range(20):
                link.cut()
                waiting = await dial(link)
                link.heal()
                await until_reset(waiting)
                await waiting.aclose()
                link.cut()
                link.heal()
                async with await dial(link) as stream:
                    await exchange(stream, b"x")
            await eventually_async(lambda: link.statistics().connections == 0)

    trio.run(main)


def test_a_link_to_a_dead_node_resets() -> None:
    async def main() -> None:
        link = Link("a", "b", free_port(), 0.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            with trio.fail_after(60):
                async with await dial(link) as stream:
                    assert await until_reset(stream) == b""
                await eventually_async(lambda: link.statistics().connections == 0)
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_a_node_that_dies_resets_its_connections() -> None:
    async def main() -> None:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = listeners[0].socket.getsockname()[1]
        link = Link("a", "b", port, 0.0)
        async with trio.open_nursery() as nursery, listeners[0]:
            nursery.start_soon(link.run)
            with trio.fail_after(60):
                async with await dial(link) as stream:
                    far = await listeners[0].accept()
                    await stream.send_all(b"unread")
                    await trio.lowlevel.wait_readable(far.socket)
                    await far.aclose()  # with bytes unread: the kernel sends a reset, as for a killed process
                    assert await until_reset(stream) == b""
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_a_muted_direction_arrives_after_heal() -> None:
    async def main() -> None:
        async with linked() as (link, target), await dial(link) as stream:
            link.mute("b")
            await stream.send_all(b"echo")
            await eventually_async(lambda: target.received and link.statistics().in_flight_bytes == 4)
            assert link.statistics().carried_bytes == 4
            link.heal()
            assert await stream.receive_some() == b"echo"

    trio.run(main)


def test_abandoned_dials_leave_nothing_open() -> None:
    async def main() -> None:
        async with linked(0.01) as (link, target):
            for _ in range(50):
                with socket.create_connection(("127.0.0.1", link.port)) as abandoned:
                    abandoned.send(b"x")
            await eventually_async(lambda: target.connections == 50 and link.statistics().connections == 0)

    trio.run(main)
