"""What a node was sent, and may have done, is told as that: nobody else does it once more."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from everwrite.errors import CorruptionError, EverwriteError, Unavailable, WriteTimeout
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.wire.messages import Forward, Forwarded
from everwrite.server.replication.protocol.wire.request_kinds import HOME, OPERATE
from everwrite.server.requests.quorum.serial import Serial
from everwrite.server.requests.rpc.region_calls import Reach
from everwrite.server.requests.rpc.rpc import Outcome, no_answer
from tests.support.doubles.leased import Leased
from tests.support.doubles.links import Links
from tests.support.doubles.quorum_peers import run_in_virtual_time
from tests.support.serving import ticking
from tests.support.stores import open_store


def links_that_break(host: Any = None) -> Links:
    """To nodes that are lost as soon as they have a request."""
    return Links(lambda _node, forward: ForwardLost(forward.number, sent=True), host)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path) as host:
        yield Leased(host)


@pytest.mark.parametrize("cancelled", [False, True])
@pytest.mark.trio
async def test_a_refused_call_is_parked_until_its_key_has_another_leader(node: Leased, cancelled: bool) -> None:
    def reply(name: str, forward: Forward) -> ForwardAnswered:
        refused = "deposed" * (name == "1")
        return ForwardAnswered(0, SimpleNamespace(number=forward.number, replies=b"done", more=False, refused=refused))

    async def call() -> None:
        with scope:
            answers.append(await links.remote.route(b"k", HOME, b"", writes=True, seconds=60, level=Level.LOCAL_QUORUM))

    links, scope, answers = Links(reply, node.host), trio.CancelScope(), []
    node.follow(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await trio.testing.wait_all_tasks_blocked()
        if cancelled:
            scope.cancel()
            await trio.testing.wait_all_tasks_blocked()
        node.follow(2)
        node.frontend.serve()
    assert ({*links.asked}, answers) == (({"1"}, []) if cancelled else ({"1", "2"}, [b"done"]))
    assert not node.frontend.waiting


def test_an_operation_at_serial_that_was_passed_on_is_passed_on_once(node: Leased) -> None:
    links = links_that_break(node.host)
    node.follow(1)
    coordination: Any = SimpleNamespace(serves=lambda _key: False, partition_of=lambda _key: 0)
    reach = Reach(
        "us", dict, links.remote.ask, partial(links.remote.route, level=Level.LOCAL_QUORUM), links.remote.choice
    )
    serial = Serial(open_store(1), coordination, reach, joined=lambda: None, patience=1.0, drift_ms=0)
    increment = msgspec.msgpack.encode([b"k", [[[b"INCR", b"k"], 3, 1 << 62]], False])

    async def run() -> None:
        trio.lowlevel.current_trio_token().run_sync_soon(node.frontend.serve)
        with pytest.raises(WriteTimeout):
            await serial.servers[OPERATE](increment, 60.0)

    run_in_virtual_time(1, run)
    assert links.asked == ["1"]


@pytest.mark.parametrize(
    ("error", "answer"),
    [
        # Refused is what wasn't done; who asked has another node do it.
        (Unavailable("not here", required=1, alive=0), (b"", "not here")),
        # Nothing at all: it may have been.
        (no_answer(writes=True), (b"", "")),
    ],
)
@pytest.mark.parametrize("instant", [False, True])
def test_a_write_with_an_unknown_outcome_isnt_refused(
    error: EverwriteError, answer: tuple[bytes, str], instant: bool
) -> None:
    def serve_instantly(_payload: bytes) -> bytes:
        raise error

    async def serve(_payload: bytes, _seconds: float) -> bytes:
        raise error

    async def run() -> None:
        links = links_that_break()
        if instant:
            links.remote.instant_servers[HOME] = serve_instantly
        else:
            links.remote.servers[HOME] = serve
        async with trio.open_nursery() as nursery:
            nursery.start_soon(links.remote.run)
            await trio.testing.wait_all_tasks_blocked()
            links.remote.handle(ForwardReceived(1, Forward(1, HOME, 0, 2, 1000, 1, b"")))
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert links.answers == [answer]

    run_in_virtual_time(1, run)


@pytest.mark.trio
async def test_damage_after_a_write_at_serial_has_begun_leaves_its_outcome_unknown(monkeypatch) -> None:
    async def damaged_round(_key, queue, _attempts):
        queue[0].begun = True
        raise CorruptionError("bad checksum")

    remote, local = links_that_break().remote, SimpleNamespace(serves=lambda _key: True, partition_of=lambda _key: 0)
    reach = Reach("us", dict, remote.ask, remote.route, remote.choice)
    serial = Serial(open_store(1), local, reach, joined=lambda: None, patience=1.0, drift_ms=0)
    monkeypatch.setattr(serial, "_round", damaged_round)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serial.run)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(WriteTimeout):
            await serial.operate([b"INCR", b"k"], 60.0, 3)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("effect", "outcome"),
    [
        (lambda number: ForwardAnswered(0, Forwarded(number, b"done", False)), Outcome(b"done")),
        (lambda number: ForwardAnswered(0, Forwarded(number, b"", False, "no")), Outcome(None, "no", sent=False)),
        (lambda number: ForwardLost(number, sent=False), Outcome(None, "here has no link to eu/a", sent=False)),
        (lambda number: ForwardLost(number, sent=True), Outcome(None, sent=True)),
    ],
)
@pytest.mark.trio
async def test_a_call_on_a_detour_has_the_outcome_of_its_last_hop(effect, outcome):
    relay = Links(lambda _node, forward: effect(forward.number), detours={"eu/a": "third"})
    sender = Links(lambda _node, forward: relay.remote.handle(ForwardReceived(0, forward)), detours={"eu/a": "relay"})
    relay.answer = lambda _link, *answer: sender.remote.handle(ForwardAnswered(0, Forwarded(*answer)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(relay.remote.run)
        await trio.testing.wait_all_tasks_blocked()
        assert await sender.remote.ask("eu/a", HOME, b"write", 60) == outcome
        nursery.cancel_scope.cancel()
    assert (sender.asked, relay.asked) == (["relay"], ["eu/a"])
