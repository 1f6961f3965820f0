"""The native loop, with a frontend as its service."""

import select
import socket
import time

import pytest
import trio
import trio.testing

from everwrite.api.database import open_database
from everwrite.server.common.util.native_loop import NativeLoop
from everwrite.server.requests.reactor.loop import close_frontend, serve_frontend
from tests.support import eventually_async
from tests.support.serving import Serving


async def ping(stream):
    await stream.send_all(b"PING\r\n")
    assert await stream.receive_some() == b"+PONG\r\n"


@pytest.fixture
def hosts(tmp_path):
    with open_database(tmp_path / "a", durability="os") as a, open_database(tmp_path / "b", durability="os") as b:
        yield Serving(a), Serving(b)


@pytest.mark.trio
async def test_the_loop_finds_the_poller_of_trio_and_sees_its_io(hosts):
    loop = NativeLoop()
    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(lambda host=host: serve_frontend(host.frontend, loop=loop))
        await trio.testing.wait_all_tasks_blocked()
        ours, theirs = socket.socketpair()
        poller = select.poll()
        poller.register(loop.trio_poller, select.POLLIN)
        with ours, theirs:
            nursery.start_soon(trio.lowlevel.wait_readable, ours)
            await trio.testing.wait_all_tasks_blocked()
            assert not poller.poll(0)
            theirs.send(b"x")
            assert poller.poll(0)
            await trio.testing.wait_all_tasks_blocked()
        for host in hosts:
            close_frontend(host.frontend)
    assert loop.trio_poller == -1


@pytest.mark.trio
async def test_a_paused_service_holds_up_no_other_and_goes_on_later(hosts):
    paused, other = hosts
    loop, crowded, looks = NativeLoop(), [True], []

    def is_crowded():
        looks.append(None)
        return crowded[0]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: serve_frontend(paused.frontend, crowded=is_crowded, loop=loop))
        nursery.start_soon(lambda: serve_frontend(other.frontend, loop=loop))
        async with (
            await trio.open_tcp_stream("127.0.0.1", paused.port) as waiting,
            await trio.open_tcp_stream("127.0.0.1", other.port) as served,
        ):
            await waiting.send_all(b"PING\r\n")
            await eventually_async(lambda: len(looks) > 1)
            for _ in range(20):
                await ping(served)
            assert paused.frontend.statistics()["ticks"] == 0
            crowded[0] = False
            assert await waiting.receive_some() == b"+PONG\r\n"
        for host in hosts:
            close_frontend(host.frontend)


async def run_in_one_turn(step, count):
    async def task():
        time.sleep(0.002)  # noqa: ASYNC251 - a long step
        step()

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(task)


@pytest.mark.trio
async def test_clients_are_served_between_the_steps_of_one_turn(hosts):
    host, replies = hosts[0], []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_frontend, host.frontend)
        with socket.create_connection(("127.0.0.1", host.port)) as client:

            def step():
                if select.select([client], [], [], 0)[0]:
                    replies.append(client.recv(100))
                client.sendall(b"PING\r\n")

            await eventually_async(lambda: host.frontend.connected_clients)
            await run_in_one_turn(step, 20)
        for each in hosts:
            close_frontend(each.frontend)
    assert len(replies) >= 2  # otherwise the first would come after the turn


@pytest.mark.trio
async def test_a_service_is_first_served_after_the_tasks_that_started_with_it(hosts):
    host, started, seen = hosts[0], [], []

    async def start():
        time.sleep(0.002)  # noqa: ASYNC251 - a long step
        started.append(None)
        await trio.lowlevel.checkpoint()

    def is_crowded():
        seen.append(len(started))
        return False

    with socket.create_connection(("127.0.0.1", host.port)):
        async with trio.open_nursery() as nursery:
            # Trio shuffles the tasks of a turn.
            for task in (*[start] * 10, lambda: serve_frontend(host.frontend, crowded=is_crowded), *[start] * 10):
                nursery.start_soon(task)
            await eventually_async(lambda: seen)
            for each in hosts:
                close_frontend(each.frontend)
    assert seen[0] == 20


@pytest.mark.trio
async def test_an_error_between_steps_ends_the_service_and_is_raised_by_its_task(hosts):
    host, calls, raised = hosts[0], [], []

    def fail():
        calls.append(trio.lowlevel.current_task().name)
        raise LookupError("broken")

    async def serve():
        with pytest.raises(LookupError, match="broken") as error:
            await serve_frontend(host.frontend, crowded=fail)
        raised.append(error.value)

    clients = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        await trio.testing.wait_all_tasks_blocked()
        await run_in_one_turn(lambda: clients.append(socket.create_connection(("127.0.0.1", host.port))), 4)
    for client in clients:
        client.close()
    for each in hosts:
        close_frontend(each.frontend)
    assert (len(calls), len(raised)) == (1, 1)
    assert "run_in_one_turn" in calls[0]
