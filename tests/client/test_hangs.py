"""What the client makes of a node that accepts requests and never answers: how many of them wait there."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
import trio.testing

from everwrite.client.addresses import Address
from everwrite.client.commands import Safety
from everwrite.client.replies import ErrorReply
from everwrite.client.request import Lost, Open, Pause, Requests, Talk
from everwrite.client.router import BACKOFF, Router
from everwrite.client.wire import Identity, Wire
from everwrite.errors import DeadlineError
from tests.client.test_core import AWAY, HOME, OVERLOADED, TIMEOUT, command

PLACES = 16
TRIP_SECONDS = 0.05
NOTICED_SECONDS = TIMEOUT / 2  # a node is given up after half of the time that a request has


class Crowd:
    """Callers that ask one request after the other, each with a place of the pool, while some nodes hang."""

    def __init__(self, hanging: set[Address], *, busy: float = 0.0, nodes: list[Address] = HOME) -> None:
        self.hanging = hanging
        self.busy = busy  # the part of the requests that the other nodes refuse for their load
        self.rng = random.Random(1)
        self.router = Router({"home": nodes}, "home", random.Random(1))
        self.requests = Requests(self.router, Identity("test", None, None), trio.current_time, connect_seconds=1.0)
        self.stuck = 0  # how many wait for a node that hangs
        self.stuck_most = 0  # since that was noticed
        self.hung: list[float] = []  # when requests were sent to one
        self.answered: list[float] = []

    def run(self, callers: int, seconds: float) -> None:
        """Let them ask for so long."""

        async def main() -> None:
            with trio.move_on_after(seconds):
                async with trio.open_nursery() as nursery:
                    for _ in range(callers):
                        nursery.start_soon(self._ask)

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))

    async def _ask(self) -> None:
        while True:
            steps = self.requests.exchange([command(Safety.READ)], None, trio.current_time() + TIMEOUT)
            wire, result, failure = Wire(HOME[0]), None, None
            while True:
                try:
                    effect = steps.send(result) if failure is None else steps.throw(failure)
                except StopIteration:
                    self.answered.append(trio.current_time())
                    break
                except DeadlineError:
                    break
                result = failure = None
                if isinstance(effect, Open):
                    wire = Wire(effect.address)
                    wire.greeted = True
                    result: Any = wire, False
                elif isinstance(effect, Pause):
                    await trio.sleep(effect.seconds)
                elif isinstance(effect, Talk):
                    failure = await self._talk(effect, wire.address)

    async def _talk(self, effect: Talk, address: Address) -> Lost | None:
        if address not in self.hanging:
            await trio.sleep(TRIP_SECONDS)
            reply = ErrorReply(OVERLOADED) if self.rng.random() < self.busy else b"v"
            effect.replies.extend([*[b"OK"] * (effect.count - 1), reply])
            return None
        self.hung.append(trio.current_time())
        self.stuck += 1
        if trio.current_time() > NOTICED_SECONDS:
            self.stuck_most = max(self.stuck_most, self.stuck)
        try:
            await trio.sleep_until(effect.until)
        finally:
            self.stuck -= 1
        return Lost("no reply in time", sent=True)


def first(nodes: list[Address] = HOME) -> Address:
    """The node that a client goes to."""
    found = Crowd(set(), nodes=nodes).router.choose(0.0)
    assert found is not None
    return found


@pytest.mark.slow
def test_one_request_at_a_time_finds_out_whether_a_node_still_hangs() -> None:
    crowd = Crowd({first()})
    crowd.run(PLACES, 30.0)
    assert len(crowd.hung) > PLACES + 1, "it is tried again"
    assert crowd.stuck_most == 1
    served = {int(at) for at in crowd.answered}
    assert served >= set(range(int(NOTICED_SECONDS) + 1, 30)), "others serve meanwhile"


def test_who_asks_alone_waits_for_a_node_that_hangs_only_now_and_then() -> None:
    crowd = Crowd({first()})
    crowd.run(1, 30.0)
    gaps = [later - at for at, later in zip(crowd.hung, crowd.hung[1:], strict=False)]
    assert len(gaps) > 1
    assert min(gaps) >= 1.5 * NOTICED_SECONDS, "as long as it takes to notice, others are asked"
    assert max(gaps) <= NOTICED_SECONDS + BACKOFF.longest + 2 * TRIP_SECONDS


@pytest.mark.slow
def test_a_node_that_hangs_takes_no_places_while_the_others_are_busy() -> None:
    nodes = [*HOME, *AWAY]
    crowd = Crowd({first(nodes)}, busy=0.3, nodes=nodes)
    crowd.run(PLACES, 30.0)
    assert crowd.stuck_most < PLACES / 2


def test_what_others_lack_is_still_asked_of_a_node_that_hung() -> None:
    address = first()
    router = Router({"home": HOME}, "home", random.Random(1))
    router.failed(address, NOTICED_SECONDS, 0.0)
    now = NOTICED_SECONDS + BACKOFF.first
    other = router.choose(now)
    assert other not in (address, None)
    assert router.has_others(now, [other])
    assert router.choose(now, tried=[other]) == address


def test_a_request_that_its_caller_gives_up_keeps_nobody_from_the_node_for_long() -> None:
    address = first()
    router = Router({"home": HOME}, "home", random.Random(1))
    router.failed(address, 0.0)
    assert router.choose(1.0) == address
    assert router.choose(1.0 + BACKOFF.longest - 0.1) != address, "one is under way"
    assert router.choose(1.0 + BACKOFF.longest) == address
    [other] = set(HOME) - {address}
    router.failed(other, 7.0)
    assert router.choose(7.0) == address, "nobody else is there"
    assert router.choose(7.0) is None
    assert router.wait(7.0) <= BACKOFF.first
