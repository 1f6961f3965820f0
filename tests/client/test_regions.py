"""What the client learns of nodes and regions, where it goes when its own fails, and when it comes back."""

from __future__ import annotations

import math
import pickle
import random
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.client import Client
from everwrite.client.addresses import Address
from everwrite.client.commands import Safety
from everwrite.client.news import News, Told, read_news
from everwrite.client.replies import ErrorReply
from everwrite.client.request import BUDGET_MAX, BUDGET_PART, PIECE_COMMANDS_MAX, Open, Release, Requests, Talk
from everwrite.client.router import BACKOFF, RETURN_MAX_SECONDS, RETURN_MIN_SECONDS, Router
from everwrite.client.wire import Identity, Wire
from everwrite.errors import Behind, EverwriteError, ReadTimeout, Unavailable
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.region_health.endpoints import ClientEndpoint, RoundTrips, client_address, place_lines
from tests.client import test_core as core
from tests.client.test_core import SLOW, Steps, World, command, outcome_of
from tests.support.sampling import examples

# Two nodes a region; the first one of home is the only one that was given.
HOME, EU, ASIA = ([Address(f"{region}{number}") for number in range(2)] for region in ("us", "eu", "asia"))
NODES = {"us": HOME, "eu": EU, "asia": ASIA}
FAR = {"us": math.inf, "eu": 0.08, "asia": 0.15}
LOOK_SECONDS = 0.25


def news(region: str = "us", **states: str) -> News:
    """What a node of a region tells."""
    nodes = [Told(name, each, states.get(name, "healthy"), FAR[name]) for name in NODES for each in NODES[name]]
    return News(region, tuple(nodes))


def router(seed: int = 0) -> Router:
    return Router({"": HOME[:1]}, "", random.Random(seed), learns=True)


def informed(seed: int = 0, **states: str) -> Router:
    """One that a node of home has told of the others."""
    made = router(seed)
    made.learn(HOME[0], news(**states), 0.0)
    return made


def fail(made: Router, now: float, *addresses: Address) -> None:
    """Nodes fail so often that nobody asks them again for a while."""
    for address in addresses:
        for _ in range(10):
            made.failed(address, now)


def flee(made: Router, now: float) -> Address:
    """Home fails, and another region answers."""
    fail(made, now, *HOME)
    away = made.choose(now)
    assert away is not None
    made.succeeded(away, now)
    assert made.away
    return away


# -- what nodes tell ------------------------------------------------------------------------------


def test_the_client_reads_what_nodes_write() -> None:
    places = [
        ClientEndpoint("eu-west", "eu-west-0", "[2001:db8::1]:7379", "recovering", 0.0804),
        ClientEndpoint("us-east", "us-east-0", "db1.example:7401", "healthy", None),
    ]
    lines = place_lines("us-east", "us-east-0", places)
    text = "# Nodes\r\n" + "".join(f"{name}:{value}\r\n" for name, value in lines.items())
    told = (
        Told("eu-west", Address("2001:db8::1"), "recovering", 0.0804),
        Told("us-east", Address("db1.example", 7401), "healthy", math.inf),
    )
    assert read_news(text.encode()) == News("us-east", told)


@pytest.mark.parametrize(
    "reply", [b"", b"# Nodes\r\n", b"region:us\r\n", None, 7, ErrorReply("ERR no"), b"\xff:\xfe\r\n"]
)
def test_what_tells_nothing_is_no_news(reply: object) -> None:
    assert read_news(reply) is None


def test_lines_that_make_no_sense_are_passed_over() -> None:
    good = b"region:us\r\nnode0:region=us,node=a,address=h:1,state=healthy,colour=red\r\n"
    bad = b"node1:region=us\r\nnode2:region=us,address=h:x\r\nnode3:address=i:1\r\n"
    found = read_news(good + bad + b"node4:region=us,address=i,round_trip_ms=x\r\n")
    assert found is not None
    assert [told.address for told in found.nodes] == [Address("h", 1)]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "127.0.0.1:7"),
        ({"host": "::1"}, "[::1]:7"),
        ({"host": "0.0.0.0", "peer_host": "10.0.0.5"}, "10.0.0.5:7"),
        ({"host": "::", "peer_address": "[2001:db8::1]:7381"}, "[2001:db8::1]:7"),
        ({"host": "0.0.0.0", "peer_host": "0.0.0.0"}, ""),
        ({"host": "0.0.0.0", "client_address": "db1.example:9"}, "db1.example:9"),
    ],
)
def test_a_node_tells_where_clients_reach_it(settings: dict[str, str], expected: str) -> None:
    assert client_address(NodeConfig(**settings), 7) == expected  # type: ignore[arg-type]
    if not settings:
        assert client_address(NodeConfig(), None) == "", "it doesn't listen yet"


def test_the_fastest_of_the_last_answers_tells_how_far_a_region_is() -> None:
    trips = RoundTrips()
    assert trips.seconds("eu") is None
    for seconds in (0.3, 0.08, 0.2):
        trips.add("eu", seconds)
    assert trips.seconds("eu") == 0.08
    for _ in range(100):
        trips.add("eu", 0.1)
    assert trips.seconds("eu") == 0.1, "the way has become longer"


# -- where to -------------------------------------------------------------------------------------


def test_other_nodes_of_home_come_first_then_the_nearest_region() -> None:
    made, order = informed(), list[Address]()
    for _ in range(6):
        address = made.choose(1.0, tried=order)
        assert address is not None
        order.append(address)
        fail(made, 1.0, address)
    assert order[:2] == HOME
    assert (set(order[2:4]), set(order[4:])) == (set(EU), set(ASIA))
    assert {informed(seed).choose(0.0, tried=HOME) for seed in range(20)} == set(EU), "clients divide themselves"


def test_what_was_measured_goes_before_what_was_told() -> None:
    made = informed()
    for seconds in (0.3, 0.02):
        made.measured(ASIA[0], seconds)
    made.learn(HOME[0], news(), 1.0)
    assert made.choose(1.0, tried=HOME) in ASIA


@pytest.mark.parametrize("state", ["degraded", "recovering", "unhealthy"])
def test_a_region_that_is_not_well_comes_after_those_that_are(state: str) -> None:
    made = informed(eu=state)
    assert made.choose(0.0, tried=HOME) in ASIA
    fail(made, 0.0, *HOME, *ASIA)
    assert made.choose(0.0) in EU, "but before none at all"


def test_a_client_stays_where_it_went() -> None:
    made = informed()
    assert flee(made, 1.0) in EU
    made.learn(EU[0], news("eu", us="unhealthy", eu="degraded"), 2.0)
    assert made.choose(2.0) in EU
    made.learn(EU[0], news("eu", us="unhealthy", eu="unhealthy"), 3.0)
    assert made.choose(3.0) in ASIA


def test_a_given_address_stays_whatever_is_told() -> None:
    made = informed()
    gone = News("us", (Told("us", HOME[1], "healthy", math.inf),))
    made.learn(HOME[0], gone, 1.0)
    assert made.choose(1.0) == HOME[0]
    assert made.choose(1.0, tried=HOME[:1]) == HOME[1]
    # Nothing was told of the others this time: they may still be there.
    assert made.choose(1.0, tried=HOME) in EU
    made.learn(HOME[0], gone, 3600.0)
    assert len(made) == 2


def test_a_node_that_is_gone_is_still_left_alone_by_who_waits_for_it() -> None:
    made = informed()
    made.failed(HOME[1], 1.0)
    made.learn(HOME[0], News("us", (Told("us", HOME[0], "healthy", math.inf),)), 1.0)
    assert made.choose(1.0, tried=HOME[:1]) != HOME[1]
    for _ in range(5):
        made.failed(HOME[1], 1.0)
    assert made.retry_in(HOME[1], 1.0) > 0.1


def test_one_address_told_for_several_regions_is_that_of_the_nearest() -> None:
    made = router()
    same = Address("127.0.0.1")
    made.learn(HOME[0], News("us", tuple(Told(name, same, "healthy", 0.1) for name in ("asia", "us", "eu"))), 0.0)
    made.learn(HOME[0], news(), 1.0)
    fail(made, 1.0, *HOME)
    assert made.choose(1.0) in EU


# -- and back -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_clients_return_one_by_one_once_home_is_well() -> None:
    down, well = 10.0, 60.0
    returned: list[float] = []
    for seed in range(150):
        made = informed(seed)
        now = down
        at = flee(made, now)
        while made.away:
            now += LOOK_SECONDS
            assert now < well + RETURN_MAX_SECONDS + 5
            if made.wants_news(now):
                # That it has failed is known a moment later, and that it is back before it has caught up.
                state = "healthy" if now < down + 3 or now >= well else "unhealthy" if now < 50 else "recovering"
                made.learn(at, news("eu", us=state), now)
            if made.away:
                assert made.choose(now) in EU
        returned.append(now - well)
        assert made.choose(now) in HOME
    assert min(returned) >= RETURN_MIN_SECONDS
    most = max(sum(second <= each < second + 1 for each in returned) for second in range(40))
    assert most < len(returned) / 10, "many come within one second"


def test_who_finds_home_still_gone_waits_anew() -> None:
    made = informed()
    at, now = flee(made, 10.0), 10.0
    while made.away:
        now += 1.0
        made.learn(at, news("eu"), now)  # its nodes are well; only this client doesn't reach them
    tried = made.choose(now)
    assert tried in HOME
    for address in HOME:
        made.failed(address, now)
        made.succeeded(at, now)
    assert made.away
    made.learn(at, news("eu"), now)
    assert made.choose(now + 1) in EU


def test_answers_from_elsewhere_keep_nobody_from_home() -> None:
    made = informed()
    at, now = flee(made, 10.0), 10.0
    while made.away:
        now += 1.0
        made.learn(at, news("eu"), now)
    # While one request tries a node of home, others still go elsewhere, and are answered first.
    made.succeeded(at, now)
    assert not made.away
    made.succeeded(HOME[0], now)
    made.succeeded(at, now)
    assert made.choose(now) == HOME[0]


def test_a_write_that_waits_for_its_node_brings_nobody_else_back() -> None:
    made = informed()
    flee(made, 10.0)
    made.succeeded(HOME[0], 11.0, only=True)
    assert made.away
    assert made.choose(11.0) in EU


def test_a_home_that_was_declared_failed_is_left_until_it_is_restored() -> None:
    made = informed()
    made.learn(HOME[0], news(us="unhealthy", eu="unhealthy", asia="unhealthy"), 10.0)
    assert not made.away, "it is as bad elsewhere"
    made.learn(HOME[0], news(us="unhealthy"), 12.0)
    assert made.away
    at = made.choose(12.0)
    assert at in EU
    made.learn(at, news("eu", us="recovering"), 14.0)
    made.learn(at, news("eu"), 16.0)
    assert made.choose(16.0) in EU
    made.learn(at, news("eu"), 16.0 + RETURN_MAX_SECONDS)
    assert made.choose(60.0) in HOME


def test_where_nobody_tells_of_home_it_is_tried_as_ever() -> None:
    made = informed()
    at = flee(made, 10.0)
    made.learn(at, None, 11.0)
    assert not made.away
    assert made.choose(20.0) in HOME


# -- in requests ----------------------------------------------------------------------------------


def greeted(address: Address) -> Wire:
    wire = Wire(address)
    wire.greeted = True
    return wire


def told(region: str, states: dict[str, str]) -> bytes:
    """The reply of a node."""
    places = [
        ClientEndpoint(name, str(each), str(each), states.get(name, "healthy"), None)
        for name in NODES
        for each in NODES[name]
    ]
    return "".join(f"{name}:{value}\r\n" for name, value in place_lines(region, "x", places).items()).encode()


def test_a_request_now_and_then_brings_news_along() -> None:
    now = [0.0]
    requests = Requests(router(), Identity("test", None, None), lambda: now[0], connect_seconds=1.0)
    first = Steps(requests, [command(Safety.READ)], timeout=1.0)
    first.opened(greeted(HOME[0]))
    # A deadline is for the next command: it must stay beside the one that it is meant for.
    assert [first.effect.data.index(word) for word in (b"INFO", b"EW.DEADLINE", b"GET")] == sorted(
        first.effect.data.index(word) for word in (b"INFO", b"EW.DEADLINE", b"GET")
    )
    first.replied(told("us", {}), b"OK", b"v")
    assert first.wait() == [b"v"]
    assert len(requests.router) == 6
    again = Steps(requests, [command(Safety.READ)])
    again.opened(greeted(HOME[0]))
    assert b"INFO" not in again.effect.data
    now[0] = 30.0
    third = Steps(requests, [command(Safety.READ)], timeout=60.0)
    third.opened(greeted(HOME[0]))
    assert b"INFO" in third.effect.data
    third.replied(ErrorReply("ERR what?"), b"v")
    assert third.wait() == [b"v"], "who tells nothing still answers"


def test_a_pipeline_is_not_divided_between_regions() -> None:
    now = [10.0]
    made = informed()
    requests = Requests(made, Identity("test", None, None), lambda: now[0], connect_seconds=1.0)
    away = flee(made, now[0])
    made.learn(away, news("eu"), now[0])
    now[0] += RETURN_MAX_SECONDS
    steps = Steps(requests, [command(Safety.READ)] * (PIECE_COMMANDS_MAX + 1), timeout=100.0)
    assert steps.effect.address in EU
    steps.opened(greeted(steps.effect.address))
    steps.replied(told("eu", {}), *[b"v"] * PIECE_COMMANDS_MAX)
    assert not made.away, "the next request goes home"
    assert isinstance(steps.effect, Talk)
    steps.replied(b"v")
    assert isinstance(steps.effect, Release)
    assert len(steps.wait()) == PIECE_COMMANDS_MAX + 1
    assert Steps(requests, [command(Safety.READ)], timeout=100.0).effect.address in HOME


def refused_by_all(requests: Requests, level: str | None, refusal: str) -> tuple[Any, list[Address]]:
    """What becomes of a read that every node refuses, and who was asked."""
    asked: list[Address] = []
    answers = requests.exchange([command(Safety.READ)], level, 20.0)
    result: Any = None
    while True:
        try:
            effect = answers.send(result)
        except StopIteration as done:
            [error] = done.value.results()
            return error, asked
        result = None
        if isinstance(effect, Open):
            asked.append(effect.address)
            result = greeted(effect.address), False
        elif isinstance(effect, Talk):
            last = ErrorReply(refusal) if b"GET" in effect.data else b"OK"
            effect.replies.extend([*[b"OK"] * (effect.count - 1), last])


@pytest.mark.parametrize(
    ("level", "refusal", "kind"),
    [
        (
            None,
            "BEHIND this node lacks updates that the session has seen; nothing was done (origin 1, missing 5)",
            Behind,
        ),
        ("GLOBAL_QUORUM", "UNAVAILABLE too few regions; nothing was done (required 2, alive 1)", Unavailable),
        (None, "UNAVAILABLE too few regions can be reached, eu can't (required 2, alive 1)", Unavailable),
        (None, "LOADING the home region of the key is not available (required 1, alive 0)", Unavailable),
        ("LOCAL_QUORUM", "READTIMEOUT too few replicas answered in time (received 1, required 2)", ReadTimeout),
    ],
)
def test_who_is_refused_everywhere_drives_nobody_away_from_home(
    level: str | None, refusal: str, kind: type[EverwriteError]
) -> None:
    made = informed()
    requests = Requests(made, Identity("test", None, None), lambda: 10.0, connect_seconds=1.0)
    error, asked = refused_by_all(requests, level, refusal)
    assert isinstance(error, kind)
    assert set(asked) == {each for nodes in NODES.values() for each in nodes}
    assert not made.away
    assert not made.suspects()


@pytest.mark.parametrize(
    ("level", "refusal"),
    [
        (None, "READTIMEOUT too few regions answered in time, eu didn't (received 1, required 2)"),
        ("SERIAL", "READTIMEOUT others were writing the key, or too few regions answered in time"),
        ("ALL", "READTIMEOUT too few replicas answered in time (received 1, required 3)"),
    ],
)
def test_a_read_across_regions_that_was_too_slow_is_asked_of_one_other_node(level: str | None, refusal: str) -> None:
    made = informed()
    requests = Requests(made, Identity("test", None, None), lambda: 10.0, connect_seconds=1.0)
    counts = []
    for _ in range(100):
        error, asked = refused_by_all(requests, level, refusal)
        assert isinstance(error, ReadTimeout)
        assert len(set(asked)) == len(asked)
        counts.append(len(asked))
    assert counts[0] == max(counts) == 2
    assert sum(counts) <= 100 * (1 + BUDGET_PART) + BUDGET_MAX, "each of them asks all regions again"
    assert not made.away
    assert not made.suspects()


def test_who_waits_in_vain_for_its_region_is_left_when_another_node_does_not() -> None:
    world = World({address: [SLOW] for address in core.HOME})
    first = world.router.choose(0.0)
    assert first is not None
    world.scripts.update({address: [] for address in core.HOME if address != first})
    assert outcome_of(world, Safety.READ) == b"OK"
    assert world.router.suspects() == [first]
    world = World({address: [SLOW] for address in core.NODES})
    assert isinstance(outcome_of(world, Safety.READ), ReadTimeout)
    assert world.router.suspects() == [], "nobody did better"


def test_requests_that_fail_together_make_one_failure() -> None:
    world = World({})
    together = [Steps(world.requests, [command(Safety.READ)]) for _ in range(16)]
    [address] = {steps.effect.address for steps in together}
    for steps in together:
        steps.opened(greeted(address))
    for steps in together:
        world.now += 0.001
        steps.lost()
        steps.done()
    assert world.router.retry_in(address, world.now) <= BACKOFF.first
    # What was sent before says nothing of a node that has answered since, and what is sent now does.
    world.router.succeeded(address, world.now)
    world.router.failed(address, world.now, 0.0)
    assert world.router.suspects() == []
    world.router.failed(address, world.now + 1, world.now + 0.5)
    assert world.router.suspects() == [address]


def test_a_server_is_told_how_long_it_is_waited_for() -> None:
    requests = Requests(router(), Identity("test", None, None), lambda: 0.0, connect_seconds=1.0)
    steps = Steps(requests, [command(Safety.REPEATABLE)], timeout=10.0)
    wire = Wire(HOME[0])
    steps.opened(wire)
    assert b"HELLO" in steps.effect.data
    assert b"EW.DEADLINE\r\n$4\r\n9000\r\n$4\r\nEACH" in steps.effect.data
    steps.replied({b"proto": 3}, b"OK")
    # That is what the server knows already; of another time it has to hear.
    assert b"EW.DEADLINE" not in steps.effect.data
    assert wire.patience_words(9.5) == []
    assert wire.patience_words(4.0) == [("EW.DEADLINE", 3600, "EACH")]
    assert wire.patience_words(20.0) == [("EW.DEADLINE", 18000, "EACH")]
    wire.accept_patience(ErrorReply("ERR syntax error"), 10.0)
    assert wire.patience_words(1.0) == []


EVENTS = st.tuples(
    st.sampled_from(["ask", "fail", "news", "nothing"]),
    st.sampled_from(["healthy", "degraded", "unhealthy", "recovering", "strange"]),
    st.sampled_from(list(NODES)),
    st.floats(0.0, 20.0),
)


@pytest.mark.slow
@given(st.lists(EVENTS, max_size=30), st.integers(0, 9))
@settings(max_examples=examples(100))
def test_there_is_always_somebody_to_ask_in_time(events: Sequence[tuple[str, str, str, float]], seed: int) -> None:
    made, now = router(seed), 0.0
    for what, state, region, seconds in events:
        now += seconds
        now += made.wait(now) + 1e-6  # sums are rounded
        address = made.choose(now)
        assert address is not None
        if what == "news":
            some = tuple(
                each for each in news(region, **{region: state}).nodes if each.region != "asia" or state != "strange"
            )
            made.learn(address, News(region, some), now)
        elif what == "nothing":
            made.learn(address, None, now)
        (made.failed if what == "fail" else made.succeeded)(address, now)
    others = [each for nodes in NODES.values() for each in nodes if each != HOME[0]]
    assert made.choose(now + 100, tried=others) == HOME[0], "what was given is never forgotten"


@pytest.mark.parametrize("state", ["healthy", "unhealthy"])
def test_a_client_that_stays_home_asks_no_other_region(state):
    parent, made = informed(), router()
    flee(parent, 1.0)
    parent.stay_home(True)
    assert (parent.away, parent.choose(1.0)) == (False, None)
    made.inherit(parent)
    made.learn(HOME[0], news(us=state), 1.0)
    fail(made, 1.0, HOME[0])
    assert made.choose(1.0) == HOME[1]
    fail(made, 1.0, HOME[1])
    assert (made.away, made.choose(1.0)) == (False, None)
    made.stay_home(False)
    assert made.choose(1.0) in EU


def test_a_pickled_client_stays_home():
    with Client(regions={"us": ["127.0.0.1:1"], "eu": ["127.0.0.1:2"]}, home="us") as client:
        client.stay_home()
        with pickle.loads(pickle.dumps(client)) as copy:
            made = copy._pools.get()._requests.router
            assert made.alone(made.choose(0.0))
