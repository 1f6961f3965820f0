"""What the client makes of the refusals of nodes that have too much to do."""

from __future__ import annotations

from everwrite.client.commands import Safety
from everwrite.client.replies import ErrorReply
from everwrite.client.request import BUDGET_MAX, BUDGET_PART, Release
from everwrite.client.wire import Wire
from everwrite.errors import DeadlineError, Outcome
from tests.client.test_core import AWAY, NODES, OVERLOADED, Steps, World, command, outcome_of


def test_what_a_busy_node_left_undone_goes_to_another() -> None:
    world = World({})
    steps = Steps(world.requests, [command(Safety.REPEATABLE), command(Safety.READ), command(Safety.READ)])
    first = Wire(steps.effect.address)
    first.greeted = True
    steps.opened(first)
    steps.replied(b"OK", ErrorReply(OVERLOADED), ErrorReply(OVERLOADED))
    assert isinstance(steps.effect, Release)
    steps.done()
    other = Wire(steps.effect.address)
    assert other.address != first.address
    other.greeted = True
    steps.opened(other)
    assert (steps.effect.data.count(b"SET"), steps.effect.data.count(b"GET")) == (0, 2)
    steps.replied(b"v", ErrorReply(OVERLOADED))
    for _ in AWAY:
        steps.done()
        wire = Wire(steps.effect.address)
        wire.greeted = True
        steps.opened(wire)
        steps.replied(ErrorReply(OVERLOADED))
    done, read, refused = steps.wait()
    assert (done, read, type(refused), refused.outcome) == (b"OK", b"v", DeadlineError, Outcome.NOT_APPLIED)


def test_what_busy_nodes_refuse_is_not_sent_again_without_end() -> None:
    world = World({address: [OVERLOADED] * 5000 for address in NODES})
    for _ in range(1000):
        assert isinstance(outcome_of(world, Safety.REPEATABLE), DeadlineError)
        world.now += 10.0
    assert len(world.asked) <= 1000 * (1 + BUDGET_PART) + BUDGET_MAX
