"""Requests that wait for their turn at a node, or are refused, over HTTP and in sessions of Redis clients."""

from __future__ import annotations

import json
import math
import time
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
import trio
import trio.testing

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.priorities import LOW
from everwrite.server.requests.overload.admission import LIMIT_FIRST, STANDING_SECONDS, TURN_SECONDS, WAIT_SECONDS
from everwrite.server.requests.overload.admission_queue import IDLE_LOOKS, LOOK_SECONDS, Gate
from everwrite.server.requests.reactor.shedding import Shedding
from everwrite.server.services.web.data.fast_path import DataFastPath
from everwrite.server.services.web.shedding import admitted
from everwrite.server.services.web.transport.adapter import GONE_KEY, HttpServer
from tests.support import eventually_async
from tests.support.serving import Peer, Serving, request, serving

pytestmark = pytest.mark.trio


class Busy:
    """A gate behind which all that fits in is under way, and many wait."""

    def __init__(self, gate: Gate, host: str = "127.0.0.1") -> None:
        self.gate, self.host = gate, host
        self.waited: list[str] = []

    async def fill(self, nursery: trio.Nursery) -> None:
        """Let in all that the limit has room for, and as many again wait, the first one for too long."""
        admission = self.gate._admission
        admission.turned(trio.current_time(), 1.0)
        while admission.running < int(admission.limit):
            assert await self.gate.enter([b"k"]) == ""
        while admission.waiting < int(admission.limit):
            nursery.start_soon(self.wait)
            await trio.testing.wait_all_tasks_blocked()
        # As if it had come earlier: no test waits for that.
        admission._empty_at -= STANDING_SECONDS + 2 * WAIT_SECONDS
        admission._slow_at = math.inf
        admission._queues[0][0].came -= 1.5 * WAIT_SECONDS

    async def wait(self) -> None:
        """One more request."""
        self.waited.append(await self.gate.enter([b"k"], host=self.host))

    def empty(self) -> None:
        """All that are inside end."""
        while self.gate.statistics()["requests_under_way"]:
            self.gate.leave()


PUT = b"PUT /v1/keys/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv"
GET = b"GET /v1/keys/k?consistency=ONE HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.mark.usefixtures("mock_clock")
async def test_http_requests_of_keys_are_refused_and_others_are_not() -> None:
    served: list[tuple[str, bytes]] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        served.append((scope["method"], scope["raw_path"]))
        while (await receive()).get("more_body"):
            pass
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    gate = Gate(Shedding())
    node = MagicMock(coordination=Mock(gate=gate), frontend=Mock(shedding=Shedding()))
    guard = Mock(user_of=lambda *_, certified: None)
    server = HttpServer(admitted(app, gate), fast_path=DataFastPath(node, guard))
    ours, theirs = trio.testing.memory_stream_pair()

    async def ask(*pieces: bytes) -> bytes:
        for piece in pieces:
            await ours.send_all(piece)
            await trio.testing.wait_all_tasks_blocked()
        return bytes(await ours.receive_some(1 << 16))

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.handle, theirs)
            busy = Busy(gate, "unknown")
            assert (await ask(PUT)).startswith(b"HTTP/1.1 204 ")
            await busy.fill(nursery)
            odd = GET.replace(b"\r\n\r\n", b"\r\nExpect:\r\n\r\n")
            for pieces in ([PUT], [GET], [PUT[:-1], b"v"], [GET[:20], GET[20:]], [odd]):
                head, _, body = (await ask(*pieces)).partition(b"\r\n\r\n")
                assert head.startswith(b"HTTP/1.1 503 ")
                assert b"\r\nretry-after: 1" in head
                assert json.loads(body)["error"]["code"] == "overloaded"
                assert json.loads(body)["error"]["outcome"] == "not applied"
            operators = [b"/livez", b"/v1/keys/k/why"]
            for path in operators:
                assert (await ask(b"GET %s?x HTTP/1.1\r\nHost: x\r\n\r\n" % path)).startswith(b"HTTP/1.1 204 ")
            assert served == [("PUT", b"/v1/keys/k"), *(("GET", path) for path in operators)]
            assert gate.statistics()["requests_refused_total"] == 5
            assert server.statistics().responses == {204: 3, 503: 5}
            busy.empty()
            assert (await ask(PUT)).startswith(b"HTTP/1.1 204 ")
            await ours.aclose()
    assert set(busy.waited) == {""}


async def test_commands_of_sessions_are_refused_and_plain_ones_are_not(tmp_path: Path) -> None:
    async with serving(tmp_path) as host:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                busy = Busy(host.intake._coordination.gate)
                await busy.fill(nursery)
                await trio.to_thread.run_sync(refused, host)
                busy.empty()
                await trio.to_thread.run_sync(served, host)


def refused(host: Serving) -> None:
    with host.connect() as peer:
        assert peer.ask("SET", "k", "1") == b"+OK\r\n"
        assert peer.ask("EW.CAS", "k", "1", "2").startswith(b"-OVERLOADED the node is overloaded; nothing was done")
        assert peer.ask("GET", "k") == b"$1\r\n1\r\n"


def served(host: Serving) -> None:
    with host.connect() as peer:
        assert peer.ask("EW.CAS", "k", "1", "2") == b"+OK\r\n"


async def test_who_gives_up_waiting_leaves_nothing_behind() -> None:
    gate = Gate(Shedding())
    admission = gate._admission
    while admission.running < int(admission.limit):
        await gate.enter([])
    inside = admission.running
    with trio.move_on_after(0.01):
        await gate.enter([])
    assert (admission.running, admission.waiting) == (inside, 0)
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(gate.enter, [])
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
            # Its turn comes, and it is gone before it can take it.
            gate.leave()
    assert admission.running == inside - 1


@pytest.mark.parametrize(("low", "refuses"), [(True, True), (False, False)])
@pytest.mark.usefixtures("mock_clock")
async def test_low_priority_is_refused_before_others(low: bool, refuses: bool) -> None:
    shedding = Shedding()
    shedding.set_priorities({b"report:": LOW})
    gate = Gate(shedding)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            busy = Busy(gate)
            await busy.fill(nursery)
            gate._admission._queues[0][0].came = trio.current_time() - (shedding.after_seconds + WAIT_SECONDS) / 2
            assert gate.turns_away([b"report:1" if low else b"cart:1"]) is refuses
            busy.empty()


@pytest.mark.slow
@pytest.mark.parametrize("what", ["requests", "redis", "disk"])
async def test_only_processor_time_of_requests_makes_a_turn_slow(what: str, mock_clock: trio.testing.MockClock) -> None:
    gate = Gate(Shedding())
    turns, limits = 0, {gate._admission.limit}

    def work() -> None:
        began = time.thread_time()
        while what != "disk" and time.thread_time() < began + 2 * TURN_SECONDS:
            pass

    async def turn() -> None:
        nonlocal turns
        step = gate.apart(work) if what == "redis" else work
        while True:
            step()
            # As long as a commit waits for a disk.
            mock_clock.jump(4 * TURN_SECONDS)
            turns += 1
            limits.add(gate._admission.limit)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        await full(gate)
        nursery.start_soon(gate.enter, [b"k"])
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(gate.run)
        nursery.start_soon(turn)
        while turns < 50:
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert math.isfinite(gate._admission._slow_at) is (what == "requests")
    assert (max(limits) > LIMIT_FIRST) is (what != "requests")


@pytest.mark.slow
@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.usefixtures("autojump_clock")
async def test_requests_that_wait_for_others_give_their_places_back(busy: bool) -> None:
    gate, answers, over = Gate(Shedding()), trio.Event(), trio.Event()
    limit = int(LIMIT_FIRST)

    async def wait() -> None:
        """As a request with parts does: it is one of them that works."""
        for _ in range(4 * IDLE_LOOKS if busy else 0):
            await trio.sleep(LOOK_SECONDS / 2)
        await answers.wait()

    async def ask() -> None:
        assert await gate.enter([b"k"]) == ""
        async with trio.open_nursery() as parts:
            parts.start_soon(wait)
        await over.wait()
        gate.leave()

    def counted() -> tuple[int, int]:
        return gate.statistics()["requests_under_way"], gate.statistics()["requests_aside"]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(gate.run)
        async with trio.open_nursery() as requests:
            for _ in range(limit):
                requests.start_soon(ask)
            await trio.sleep((IDLE_LOOKS + 4) * LOOK_SECONDS)
            with trio.move_on_after(0 if busy else 10):  # on a loaded machine the gate looks less often
                while counted() != (0, limit):  # noqa: ASYNC110
                    await trio.sleep(LOOK_SECONDS)
            assert counted() == ((limit, 0) if busy else (0, limit))
            # They go on at once, whoever has come meanwhile.
            if not busy:
                for _ in range(limit // 2):
                    assert await gate.enter([b"k"]) == ""
            answers.set()
            await trio.testing.wait_all_tasks_blocked()
            assert counted() == (limit if busy else limit + limit // 2, 0)
            over.set()
        assert counted() == (0 if busy else limit // 2, 0)
        nursery.cancel_scope.cancel()


async def full(gate: Gate) -> None:
    """Let in all that the limit has room for."""
    while gate.statistics()["requests_under_way"] < gate.statistics()["requests_limit"]:
        assert await gate.enter([b"k"]) == ""


def waits(gate: Gate) -> bool:
    return gate.statistics()["requests_waiting"] > 0


@pytest.mark.parametrize("leaves", [True, False])
async def test_an_http_request_whose_client_has_gone_is_not_begun(leaves: bool) -> None:
    served: list[str] = []
    scopes: list[Any] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        served.append(scope["method"])
        while (await receive()).get("more_body"):
            pass
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    async def noting(scope: Any, receive: Any, send: Any) -> None:
        scopes.append(scope)
        await admitted(app, gate, 60.0)(scope, receive, send)

    gate = Gate(Shedding())
    await full(gate)
    server = HttpServer(noting)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.serve, listeners)
        client = await trio.open_tcp_stream(*listeners[0].socket.getsockname())
        await client.send_all(PUT[:-1])
        await eventually_async(lambda: waits(gate))
        # Nobody reads the body while its request waits: the end lies behind it.
        await client.send_all(PUT[-1:])
        if leaves:
            await client.aclose()
            await eventually_async(scopes[0][GONE_KEY])
        gate.leave()
        await eventually_async(lambda: server.statistics().responses)
        await client.aclose()
        nursery.cancel_scope.cancel()
    assert served == ([] if leaves else ["PUT"])
    assert list(server.statistics().responses) == [503 if leaves else 204]
    assert gate.statistics()["requests_expired_total"] == leaves


@pytest.mark.usefixtures("mock_clock")
async def test_an_http_request_does_not_wait_for_longer_than_it_is_given(mock_clock: trio.testing.MockClock) -> None:
    async def send(message: Any) -> None:
        told.append(message.get("status"))

    async def app(*_: object) -> None:
        told.append("begun")

    told: list[Any] = []
    gate = Gate(Shedding())
    await full(gate)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admitted(app, gate, 2.0), {"type": "http", "raw_path": b"/v1/keys/k"}, None, send)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(2.5)
        gate.leave()
    assert told[0] == 503


@pytest.mark.parametrize("leaves", [True, False])
async def test_a_write_that_its_client_has_given_up_replaces_no_newer_one(tmp_path: Path, leaves: bool) -> None:
    def begin() -> Peer:
        peer = host.connect()
        assert peer.ask("EW.CONSISTENCY", "GLOBAL_QUORUM") == b"+OK\r\n"
        # Its deadline, or its leaving.
        assert peer.ask("EW.DEADLINE", 60_000 if leaves else 20, "EACH") == b"+OK\r\n"
        peer.send(request("SET", "k", "old"))
        return peer

    def write() -> None:
        with host.connect() as other:
            assert other.ask("SET", "k", "new") == b"+OK\r\n"

    async with serving(tmp_path) as host:
        host.intake._timeout_seconds = 60.0
        gate = host.intake._coordination.gate
        await full(gate)
        peer = await trio.to_thread.run_sync(begin)
        await eventually_async(lambda: waits(gate))
        came = trio.current_time()
        await trio.to_thread.run_sync(write)
        if leaves:
            peer.sock.close()
            await eventually_async(lambda: host.frontend.statistics()["connected_clients"] == 0)
        else:
            await eventually_async(lambda: trio.current_time() > came + 0.02)
        gate.leave()
        await eventually_async(lambda: gate.statistics()["requests_expired_total"])
        if not leaves:
            assert (await trio.to_thread.run_sync(peer.reply)).startswith(
                b"-OVERLOADED it has waited past its deadline"
            )
            peer.sock.close()
        assert host.store[b"k"] == b"new"


async def test_a_deadline_is_for_one_command_and_counts_from_its_coming(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[float] = []

    async def reply_to(*asked: Any) -> bytes:
        given.append(asked[-1] - trio.current_time())
        return b"+OK\r\n"

    def refused_and_sent_again() -> None:
        with host.connect() as peer:
            assert peer.ask("EW.DEADLINE", 70_000) == b"+OK\r\n"
            assert peer.ask("EW.CAS", "k", "1", "2").startswith(b"-OVERLOADED ")
            host_call(busy.empty)
            assert peer.ask("EW.CAS", "k", "1", "2") == b"+OK\r\n"

    def waited_for() -> None:
        with host.connect() as peer:
            assert peer.ask("EW.DEADLINE", 70_000) == b"+OK\r\n"
            assert peer.ask("EW.CAS", "k", "1", "2") == b"+OK\r\n"

    async with serving(tmp_path) as host:
        host_call = trio.from_thread.run_sync
        monkeypatch.setattr(host.intake, "_reply_to", reply_to)
        gate = host.intake._coordination.gate
        async with trio.open_nursery() as nursery:
            busy = Busy(gate)
            await busy.fill(nursery)
            await trio.to_thread.run_sync(refused_and_sent_again)
            assert given.pop() <= host.intake._timeout_seconds
            gate._admission._slow_at = -math.inf
            await full(gate)
            nursery.start_soon(trio.to_thread.run_sync, waited_for)
            await eventually_async(lambda: waits(gate))
            came = trio.current_time()
            await eventually_async(lambda: trio.current_time() > came)
            waited = trio.current_time() - came
            gate.leave()
        assert given[0] <= 70 - waited


async def test_what_another_node_has_passed_on_waits_for_nobody(tmp_path: Path) -> None:
    async with serving(tmp_path) as host:
        await full(host.intake._coordination.gate)
        host.store[b"k"] = b"1"
        await eventually_async(lambda: host.intake._nursery)
        with trio.fail_after(60):
            reply = await host.intake._remote.run_here(request("EW.CAS", "k", "1", "2"), Level.ONE, 2, 30.0)
        assert reply == b"+OK\r\n"
