"""The HTTP server on real sockets and listeners: breaking clients, limits on connections, draining."""

from __future__ import annotations

import http.client
import json
import os
import resource
import socket
import struct
from contextlib import AsyncExitStack, closing
from typing import Any

import pytest
import trio
import trio.testing

from everwrite.server.common.util.fair_shares import ByteBudget
from everwrite.server.services.web.transport.adapter import HttpServer
from everwrite.server.services.web.transport.connection_slots import EXTRA_MAX, IDLE_SECONDS, ConnectionSlot
from everwrite.server.services.web.transport.limits import Limits
from tests.support import eventually_async
from tests.support.http import GET, PUT, echo, read_body, read_response, respond, running


@pytest.mark.trio
async def test_real_sockets_keep_alive_and_large_bodies() -> None:
    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await respond(send, (await read_body(receive) or b"")[::-1])

    body = bytes(range(256)) * 8192
    with trio.fail_after(30):
        async with running(app) as (server, port):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            for _ in range(3):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(
                        stream.send_all, b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body
                    )
                    assert await read_response(stream) == (200, body[::-1])
            assert server.statistics().connections_accepted == 1
            await stream.aclose()


@pytest.mark.trio
async def test_clients_that_break_off_never_end_the_server() -> None:
    with trio.fail_after(30):
        async with running(echo) as (server, port):
            for sent in (b"", GET[:7], PUT[:-2], GET, b"\x16\x03\x01garbage", GET * 50):
                stream = await trio.open_tcp_stream("127.0.0.1", port)
                # Lingering for no time makes close() a reset, as probes of load balancers do it.
                stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                await stream.send_all(sent or b"\r\n")
                await stream.aclose()
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            await stream.send_all(GET)
            assert (await read_response(stream))[0] == 200
            await stream.aclose()
        assert server.statistics().connections == 0


@pytest.mark.trio
async def test_a_refused_body_does_not_reset_the_answer() -> None:
    with trio.fail_after(30):
        async with running(echo, Limits(body_bytes_max=1000)) as (_, port):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            await stream.send_all(b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n" + b"x" * 1_000_000)
            status, body = await read_response(stream)
            assert (status, json.loads(body)["error"]["code"]) == (413, "body_too_large")
            await stream.aclose()


@pytest.mark.trio
@pytest.mark.parametrize(
    ("body", "kept"), [(b"x" * 10, True), (b"x" * 1_000_000, False), (iter([b"of unknown length"]), False)]
)
async def test_an_answer_that_leaves_much_of_the_body_unread_says_that_it_is_the_last(body: Any, kept: bool) -> None:
    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        await respond(send, b"refused")

    with trio.fail_after(30):
        async with running(app) as (_, port):
            client = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
            with closing(client):

                def ask() -> tuple[bytes, bool]:
                    client.request("PUT", "/", body)
                    response = client.getresponse()
                    return response.read(), response.getheader("connection") != "close"

                assert await trio.to_thread.run_sync(ask) == (b"refused", kept)


LIVEZ = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"


class Held:
    """An application whose requests of keys are under way until they may go on."""

    def __init__(self) -> None:
        self.begun = self.done = 0
        self.go_on = trio.Event()

    async def __call__(self, scope: Any, _receive: Any, send: Any) -> None:
        if scope["path"] != "/livez":
            self.begun += 1
            await self.go_on.wait()
            self.done += 1
        await respond(send, b"served")


def serving_livez(app: Any) -> Any:
    """A server with two places, and so patient that a slow machine changes nothing."""
    return running(
        app, Limits(connections_max=2, head_seconds=60.0, linger_seconds=60.0), always=lambda path: path == b"/livez"
    )


async def asking(port: int, request: bytes) -> trio.SocketStream:
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    await stream.send_all(request)
    return stream


@pytest.mark.trio
async def test_over_the_limit_only_what_is_never_refused_is_served() -> None:
    app = Held()
    with trio.fail_after(30):
        async with serving_livez(app) as (server, port):
            held = [await asking(port, GET) for _ in range(2)]
            await eventually_async(lambda: app.begun == 2)
            extra = await asking(port, GET)
            status, body = await read_response(extra)
            assert (status, json.loads(body)["error"]["code"]) == (503, "too_many_connections")
            # However many say nothing, or stay after their refusal: the last one is heard.
            crowd = [await asking(port, GET[:-1]) for _ in range(EXTRA_MAX)]
            operator = await asking(port, LIVEZ)
            answer = b"".join([data async for data in operator])
            assert answer.startswith(b"HTTP/1.1 200")
            assert b"connection: close" in answer.lower(), "its place is for others, too"
            await operator.aclose()
            assert await crowd[0].receive_some() == b""
            assert server.statistics().connections <= 2 + EXTRA_MAX + 1
            app.go_on.set()
            assert [await read_response(stream) for stream in held] == [(200, b"served")] * 2
            # Now there is room for who has waited.
            for stream in held:
                await stream.aclose()
            await eventually_async(lambda: server.statistics().connections == EXTRA_MAX - 1)
            await crowd[-1].send_all(GET[-1:])
            assert await read_response(crowd[-1]) == (200, b"served")
            for stream in (extra, *crowd):
                await stream.aclose()
            await eventually_async(lambda: server.statistics().connections == 0)
            assert server.statistics().connections_refused == EXTRA_MAX


@pytest.mark.trio
async def test_who_has_been_idle_for_longest_makes_room(mock_clock: trio.testing.MockClock) -> None:
    async with serving_livez(echo) as (server, port):
        first, second = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(2)]
        for stream in (first, second, first):
            await stream.send_all(GET)
            assert (await read_response(stream))[0] == 200
        early = await asking(port, GET)
        assert (await read_response(early))[0] == 503, "the others may have a request on its way"
        mock_clock.jump(IDLE_SECONDS)
        third = await asking(port, GET)
        assert (await read_response(third))[0] == 200
        assert await second.receive_some() == b""
        await first.send_all(GET)
        assert (await read_response(first))[0] == 200
        for stream in (first, second, early, third):
            await stream.aclose()
        server.drain()


@pytest.mark.trio
async def test_whoever_comes_in_a_crowd_over_the_limit_is_answered() -> None:
    """More than are looked at, all in one turn of the loop, each with its request."""
    app = Held()
    with trio.fail_after(60):
        async with serving_livez(app) as (server, port):
            held = [await asking(port, GET) for _ in range(2)]
            await eventually_async(lambda: app.begun == 2)
            for requests in ([LIVEZ, *[GET] * (2 * EXTRA_MAX - 2), LIVEZ], [LIVEZ] * 2 * EXTRA_MAX):
                crowd = []
                for request in requests:
                    crowd.append(socket.create_connection(("127.0.0.1", port)))
                    crowd[-1].sendall(request)
                answers = []
                for each in crowd:
                    async with trio.SocketStream(trio.socket.from_stdlib_socket(each)) as stream:
                        answers.append((await read_response(stream))[0])
                if GET in requests:
                    assert answers == [200 if request == LIVEZ else 503 for request in requests]
                else:
                    assert set(answers) <= {200, 503}
                    assert answers.count(200) >= EXTRA_MAX
                await eventually_async(lambda: server.statistics().connections == 2)
            app.go_on.set()
            for stream in held:
                await stream.aclose()


@pytest.mark.trio
async def test_who_is_turned_away_before_its_request_has_come_is_told_so() -> None:
    app = Held()
    async with running(app, Limits(connections_max=0), always=lambda _path: True) as (_, port):
        with trio.fail_after(60):
            operators = [await asking(port, GET) for _ in range(EXTRA_MAX)]
            await eventually_async(lambda: app.begun == EXTRA_MAX)
            late = await trio.open_tcp_stream("127.0.0.1", port)
            status, body = await read_response(late)
            assert (status, json.loads(body)["error"]["code"]) == (503, "too_many_connections")
            assert await late.receive_some() == b""
            app.go_on.set()
            for stream in (late, *operators):
                await stream.aclose()


@pytest.mark.trio
async def test_a_newcomer_that_makes_room_is_told_so() -> None:
    async with running(echo, Limits(connections_max=0)) as (server, port):
        with trio.fail_after(60):
            async with await trio.open_tcp_stream("127.0.0.1", port) as silent:
                await eventually_async(lambda: server.statistics().connections == 1)
                for _ in range(EXTRA_MAX):
                    assert server.places.enter(ConnectionSlot(host="127.0.0.1"))
                assert json.loads((await read_response(silent))[1])["error"]["code"] == "too_many_connections"


@pytest.mark.trio
async def test_who_has_asked_again_does_not_make_room(mock_clock: trio.testing.MockClock) -> None:
    async with serving_livez(echo) as (server, port):
        first, second = [await asking(port, GET) for _ in range(2)]
        for stream in (first, second):
            assert (await read_response(stream))[0] == 200
        # The server's tasks have yet to hear of the requests when somebody else comes.
        for asking_again in ((first, second), (first,)):
            mock_clock.jump(IDLE_SECONDS)
            for stream in asking_again:
                os.write(stream.socket.fileno(), GET)
            newcomer = ConnectionSlot()
            assert server.places.enter(newcomer)
            assert newcomer.refused == (second in asking_again)
            for stream in asking_again:
                assert (await read_response(stream))[0] == 200
        assert await second.receive_some() == b""
        for stream in (first, second):
            await stream.aclose()


@pytest.mark.trio
async def test_a_request_that_comes_while_its_connection_makes_room_is_answered(
    mock_clock: trio.testing.MockClock,
) -> None:
    async with serving_livez(echo) as (server, port):
        streams = [await asking(port, GET) for _ in range(2)]
        for stream in streams:
            assert (await read_response(stream))[0] == 200
        mock_clock.jump(IDLE_SECONDS)
        for stream in streams:
            assert server.places.enter(ConnectionSlot(host="127.0.0.1"))
            os.write(stream.socket.fileno(), LIVEZ)
        for stream in streams:
            assert (await read_response(stream))[0] == 200
            await stream.aclose()


@pytest.mark.trio
async def test_the_place_of_a_client_that_has_gone_is_free_while_its_request_goes_on() -> None:
    app = Held()
    with trio.fail_after(30):
        async with serving_livez(app) as (server, port):
            for begun in (2, 4):
                gone = [await asking(port, GET) for _ in range(2)]
                await eventually_async(lambda begun=begun: app.begun == begun)
                for stream in gone:
                    await stream.aclose()
            # No more than that: what they hold must have a bound.
            late = await asking(port, GET)
            assert (await read_response(late))[0] == 503
            assert server.statistics().connections == 5
            app.go_on.set()
            await late.aclose()
            await eventually_async(lambda: server.statistics().connections == 0)
            assert app.done == 4


@pytest.mark.trio
async def test_drain_finishes_requests_and_closes_idle_connections() -> None:
    started, go_on = trio.Event(), trio.Event()

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await read_body(receive)
        started.set()
        await go_on.wait()
        await respond(send, b"done")

    with trio.fail_after(30):
        server = HttpServer(app)
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = listeners[0].socket.getsockname()[1]
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, listeners)
            idle = await trio.open_tcp_stream("127.0.0.1", port)
            busy = await trio.open_tcp_stream("127.0.0.1", port)
            await busy.send_all(GET)
            await started.wait()
            server.drain()
            assert await idle.receive_some() == b""
            with pytest.raises(OSError, match="all attempts"):
                await trio.open_tcp_stream("127.0.0.1", port)
            go_on.set()
            answer = b"".join([data async for data in busy])
            assert answer.endswith(b"done")
            assert b"connection: close" in answer.lower()
            await idle.aclose()
            await busy.aclose()
        assert server.statistics().connections == 0


@pytest.mark.trio
async def test_drain_serves_connections_that_wait_in_the_backlog() -> None:
    with trio.fail_after(30):
        async with running(echo) as (server, port):
            # Blocking calls: the server gets no turn to accept before the drain.
            with socket.create_connection(("127.0.0.1", port)) as late:
                late.sendall(GET)
                server.drain()
                assert (await trio.to_thread.run_sync(late.recv, 12)) == b"HTTP/1.1 200"


@pytest.mark.trio
async def test_drain_gives_up_requests_that_never_end(autojump_clock: trio.testing.MockClock) -> None:
    async def app(_scope: Any, _receive: Any, _send: Any) -> None:
        await trio.sleep_forever()

    server = HttpServer(app, Limits(drain_seconds=3.0))
    client, side = trio.testing.memory_stream_pair()

    class OneClient(trio.abc.Listener[trio.abc.Stream]):
        def __init__(self) -> None:
            self.streams = [side]

        async def accept(self) -> trio.abc.Stream:
            return self.streams.pop() if self.streams else await trio.sleep_forever()

        async def aclose(self) -> None:
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.serve, [OneClient()])
        await client.send_all(GET)
        await trio.testing.wait_all_tasks_blocked()
        began = trio.current_time()
        server.drain()
    assert trio.current_time() - began == pytest.approx(3.0)


@pytest.mark.trio
async def test_a_failing_accept_does_not_end_the_listener(autojump_clock: trio.testing.MockClock) -> None:
    client, side = trio.testing.memory_stream_pair()

    class Flaky(trio.abc.Listener[trio.abc.Stream]):
        def __init__(self) -> None:
            self.outcomes: list[Any] = [side, OSError(24, "too many open files"), OSError(103, "aborted")]

        async def accept(self) -> trio.abc.Stream:
            await trio.lowlevel.checkpoint()
            if not self.outcomes:
                await trio.sleep_forever()
            outcome = self.outcomes.pop()
            if isinstance(outcome, OSError):
                raise outcome
            return outcome  # type: ignore[no-any-return]

        async def aclose(self) -> None:
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(HttpServer(echo).serve, [Flaky()])
        await client.send_all(GET)
        assert (await client.receive_some()).startswith(b"HTTP/1.1 200")
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_a_health_check_does_not_wait_for_each_client_before_it() -> None:
    """A region's clients come all at once when another region has died."""
    turns = 0

    class Turns(trio.abc.Instrument):
        def before_io_wait(self, _timeout: float) -> None:
            nonlocal turns
            turns += 1

    with trio.fail_after(30):
        async with running(echo) as (_, port):
            crowd = [socket.create_connection(("127.0.0.1", port)) for _ in range(300)]
            with socket.create_connection(("127.0.0.1", port)) as check:
                check.sendall(GET)
                trio.lowlevel.add_instrument(counter := Turns())
                await trio.lowlevel.wait_readable(check)
                trio.lowlevel.remove_instrument(counter)
            for each in crowd:
                each.close()
    assert turns < 60


@pytest.mark.trio
async def test_who_takes_the_last_descriptor_is_served() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with trio.fail_after(30):
        async with running(echo) as (server, port):
            with socket.create_connection(("127.0.0.1", port)) as client:
                free = os.dup(client.fileno())
                os.close(free)
                resource.setrlimit(resource.RLIMIT_NOFILE, (free + 1, limits[1]))
                try:
                    client.sendall(GET)
                    await eventually_async(lambda: server.statistics().responses == {200: 1})
                finally:
                    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.trio
async def test_a_host_that_holds_every_connection_loses_one_to_another_host(monkeypatch):
    monkeypatch.setattr("everwrite.server.services.web.transport.connection_slots.IDLE_SECONDS", 0.0)
    payers, begun = [], trio.Semaphore(0)

    async def app(_scope, receive, send):
        begun.release()
        while (await receive()).get("more_body"):
            pass
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    async def ask(host, body):
        stream = await trio.open_tcp_stream("127.0.0.1", port, local_address=host)
        await streams.enter_async_context(stream)
        await stream.send_all(b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n" + body)
        return stream

    server = HttpServer(app, Limits(connections_max=3), on_overuse=lambda _event, host: payers.append(host))
    async with AsyncExitStack() as streams, trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port, stalled = listeners[0].socket.getsockname()[1], []
        await nursery.start(server.serve, listeners)
        for _ in range(3):
            stalled.append(await ask("127.0.0.2", b""))
            await begun.acquire()
        assert (await (await ask("127.0.0.2", b"x")).receive_some()).startswith(b"HTTP/1.1 503 ")
        assert (await (await ask("127.0.0.3", b"x")).receive_some()).startswith(b"HTTP/1.1 204 ")
        assert await stalled[0].receive_some() == b""
        nursery.cancel_scope.cancel()
    assert payers == ["127.0.0.2"] * 2


@pytest.mark.trio
async def test_responses_that_nobody_reads_make_room_for_others():
    body, payers = bytes(4 << 20), []
    budget = ByteBudget(10 << 20, lambda _event, host: payers.append(host))

    async def app(scope, receive, send):
        await respond(send, body)

    async with running(app, buffers=budget) as (_, port), AsyncExitStack() as stack:
        for _ in range(5):
            stream = await stack.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await trio.lowlevel.wait_readable(stream.socket)
        assert (payers, budget.used <= budget.most) == (["127.0.0.1"] * 3, True)
        assert await read_response(stream) == (200, body)
