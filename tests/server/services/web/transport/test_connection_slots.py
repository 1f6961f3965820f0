"""Who is served when there are more connections than places, without any connection."""

from __future__ import annotations

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.server.services.web.transport.connection_slots import (
    EXTRA_MAX,
    IDLE_SECONDS,
    ConnectionSlot,
    ConnectionSlots,
    Standing,
)
from tests.support.sampling import examples

MOST = 3


async def waiting(places: ConnectionSlots) -> ConnectionSlot:
    """A new connection that waits for its first request."""
    place = ConnectionSlot()
    place.waiting = trio.CancelScope()
    assert places.enter(place)
    return place


@pytest.mark.trio
async def test_a_request_that_came_while_its_connection_made_room_is_that_of_a_newcomer(
    mock_clock: trio.testing.MockClock,
) -> None:
    places = ConnectionSlots(1)
    first = await waiting(places)
    mock_clock.jump(IDLE_SECONDS)
    second = await waiting(places)
    assert first.standing is Standing.CLOSED
    assert first.waiting is not None
    assert first.waiting.cancel_called
    assert not first.scope.cancel_called, "its request mustn't end in the middle"
    assert places.begin(second)
    assert places.admit(second, always=False)
    assert places.begin(first)
    assert not places.admit(first, always=False)
    assert places.admit(first, always=True)
    places.leave(second)
    places.rest(first)
    assert places.admit(first, always=False), "there is room now"
    assert first.standing is Standing.BUSY


@pytest.mark.trio
async def test_who_makes_room_within_a_request_s_head_is_not_served() -> None:
    places = ConnectionSlots(0)
    crowd = [await waiting(places) for _ in range(EXTRA_MAX)]
    assert places.begin(crowd[0])
    crowd[0].waiting = None
    await waiting(places)
    assert crowd[0].scope.cancel_called
    assert not places.admit(crowd[0], always=True)
    for place in crowd[1:]:
        assert places.admit(place, always=True)
    await waiting(places)
    for place in crowd[1:]:
        assert not place.scope.cancel_called, "what is under way is never ended"


STEPS = st.tuples(st.sampled_from(["enter", "begin", "admit", "always", "rest", "leave", "wait"]), st.integers(0, 50))


@given(st.lists(STEPS, max_size=150))
@settings(max_examples=examples(100))
def test_there_are_never_more_than_may_be(steps: list[tuple[str, int]]) -> None:
    async def main() -> None:
        places, known = ConnectionSlots(MOST), list[ConnectionSlot]()
        for what, number in steps:
            if what == "wait":
                clock.jump(IDLE_SECONDS)
            elif what == "enter" or not known:
                place = ConnectionSlot()
                if places.enter(place):
                    known.append(place)
                else:
                    places.leave(place)
            else:
                place = known[number % len(known)]
                if what == "leave":
                    known.remove(place)
                    places.leave(place)
                elif what == "rest":
                    places.rest(place)
                elif what == "begin":
                    places.begin(place)
                else:
                    places.admit(place, always=what == "always")
            standings = [place.standing for place in known]
            assert sum(each in (Standing.IDLE, Standing.BUSY) for each in standings) <= MOST
            assert sum(each in (Standing.EXTRA, Standing.FAVOURED) for each in standings) <= EXTRA_MAX

    clock = trio.testing.MockClock()
    trio.run(main, clock=clock)
