"""What a node was sent, and may have done, is told as that: nobody else does it once more."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from everwrite.errors import EverwriteError, Unavailable, WriteTimeout
from everwrite.server.replication.protocol.effects import ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.messages import Forward
from everwrite.server.replication.protocol.request_kinds import HOME, OPERATE
from everwrite.server.requests.quorum.region_calls import Reach
from everwrite.server.requests.quorum.remote import ask_for_key
from everwrite.server.requests.quorum.rpc import no_answer
from everwrite.server.requests.quorum.serial import Serial
from tests.simulation.global_world import run_in_virtual_time
from tests.support.links import Links
from tests.support.stores import open_store


def links_that_break() -> Links:
    """To nodes that are lost as soon as they have a request."""
    return Links(lambda _node, forward: ForwardLost(forward.number, sent=True))


def test_an_operation_at_serial_that_was_passed_on_is_passed_on_once() -> None:
    links = links_that_break()
    coordination: Any = SimpleNamespace(
        serves=lambda _key: False, coordinators_of=lambda *_: ["us-1", "us-2"], wrote=lambda _key: None,
        partition_of=lambda _key: 0,
    )  # fmt: skip
    reach = Reach("us", dict, links.remote.ask, partial(ask_for_key, coordination, links.remote), links.remote.choice)
    serial = Serial(open_store(1), coordination, reach, joined=lambda: None, patience=1.0, drift_ms=0)
    increment = msgspec.msgpack.encode([b"k", [[[b"INCR", b"k"], 3, 1 << 62]], False])

    async def run() -> None:
        with pytest.raises(WriteTimeout):
            await serial.servers[OPERATE](increment, 1.0)

    run_in_virtual_time(1, run)
    assert links.asked == ["us-1"]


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
