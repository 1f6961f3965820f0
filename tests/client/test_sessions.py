"""What the client decides in a session: which tokens go along, and what is made of replies whose token is lost."""

from __future__ import annotations

import pytest

from everwrite.client.commands import Safety
from everwrite.client.replies import ErrorReply
from everwrite.client.request import Discard, Release
from everwrite.client.session import TOGETHER_MAX, SessionState
from everwrite.client.wire import Wire
from everwrite.crdt.tokens import decode_token, encode_token
from everwrite.errors import Behind, DeadlineError, EverwriteError, Outcome
from tests.client.test_core import HOME, TIMEOUT, Steps, World, command


def test_a_reply_without_its_token_counts_as_none() -> None:
    world = World({})
    wire, other = Wire(HOME[0]), Wire(HOME[1])
    wire.greeted = other.greeted = True
    session = SessionState()
    get, ask = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", b"*1\r\n$8\r\nEW.TOKEN\r\n"

    steps = Steps(world.requests, [command(Safety.READ)], session=session)
    steps.opened(wire)
    assert steps.effect.data == b"*2\r\n$8\r\nEW.TOKEN\r\n$0\r\n\r\n"
    steps.replied(b"OK")
    assert steps.effect.data == get + ask
    steps.effect.replies.append(b"seen by nobody")
    steps.lost()
    assert isinstance(steps.effect, Discard)
    steps.effect = steps.generator.send(None)
    assert session.token == b""
    steps.opened(other)
    steps.replied(b"OK")
    steps.replied(b"v", b"t1")
    assert steps.wait() == [b"v"]
    assert session.token == b"t1"

    # The connection has the token: nothing needs to be told.
    again = Steps(world.requests, [command(Safety.READ)], session=session)
    assert again.effect.token == b"t1"
    again.opened(other, reused=True)
    assert again.effect.data == get + ask
    again.replied(b"w", b"t2")
    assert again.wait() == [b"w"]

    # One that was answered meanwhile, on another connection, isn't forgotten.
    slow = Steps(world.requests, [command(Safety.READ)], session=session)
    slow.opened(other, reused=True)
    session.learn(b"t2", b"t3")
    slow.replied(b"x", b"t4")
    assert slow.wait() == [b"x"]
    assert session.token == b"t3,t4"
    both = Steps(world.requests, [command(Safety.READ)], session=session)
    both.opened(other, reused=True)
    assert both.effect.data == b"*2\r\n$8\r\nEW.TOKEN\r\n$5\r\nt3,t4\r\n"
    both.replied(b"OK")
    both.replied(b"y", b"t5")
    assert both.wait() == [b"y"]
    assert session.token == b"t5"

    # Who is in no session takes the connection out of it.
    without = Steps(world.requests, [command(Safety.READ)])
    without.opened(other, reused=True)
    assert without.effect.data == b"*2\r\n$8\r\nEW.TOKEN\r\n$4\r\nNONE\r\n"
    without.replied(b"OK")
    assert without.effect.data == get


def test_another_node_is_asked_for_what_one_lacks_of_a_session() -> None:
    behind = "BEHIND this node lacks it (origin 00000000abcd0001, wanted 9, held 7)"
    world = World({})
    steps = Steps(world.requests, [command(Safety.REPEATABLE)], session=SessionState(b"t"))
    tried = []
    for reply in (ErrorReply(behind), b"OK"):
        tried.append(steps.effect.address)
        wire = Wire(steps.effect.address)
        wire.greeted, wire.token = True, b"t"
        steps.opened(wire)
        steps.replied(reply, b"t")
        assert isinstance(steps.effect, Release)
        if reply != b"OK":
            steps.effect = steps.generator.send(None)
    assert steps.wait() == [b"OK"]
    assert len(set(tried)) == 2


@pytest.mark.parametrize(("safety", "error"), [(Safety.READ, Behind), (Safety.REPEATABLE, DeadlineError)])
def test_what_a_session_lacks_is_named_also_when_time_is_over(safety: Safety, error: type[EverwriteError]) -> None:
    """Unless a write may have been applied where nobody has answered: that is what must be known of it."""
    world = World({})
    steps = Steps(world.requests, [command(safety)], session=SessionState(b"t"))
    for reply in (ErrorReply("BEHIND this node lacks it (origin 00000000abcd0001, wanted 9, held 7)"), None):
        wire = Wire(steps.effect.address)
        wire.greeted, wire.token = True, b"t"
        steps.opened(wire)
        if reply is not None:
            steps.replied(reply, b"t")
            steps.effect = steps.generator.send(None)
    world.now = TIMEOUT
    steps.lost()
    with pytest.raises(error) as caught:
        steps.done()
    assert getattr(caught.value, "origin", None) == (0xABCD0001 if error is Behind else None)
    assert caught.value.outcome is (Outcome.NOT_APPLIED if error is Behind else Outcome.UNKNOWN)


def test_a_session_of_many_requests_at_once_carries_what_a_node_takes() -> None:
    session = SessionState()
    told = {(origin << 16 | 1): 100 + origin for origin in range(1, 201)}
    for origin, timestamp in told.items():
        session.learn(b"", encode_token({origin: timestamp}))
        assert len(session.token.split(b",")) <= TOGETHER_MAX
    assert decode_token(session.token) == told
    assert decode_token(SessionState(session.token).token) == told
