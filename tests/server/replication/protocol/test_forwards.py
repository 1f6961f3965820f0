"""Requests between nodes: sent on a link, answered in pieces, lost with it."""

from __future__ import annotations

import msgspec
import pytest

from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.forwards import PIECE_BYTES
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import BLOCKING
from everwrite.server.replication.protocol.wire.request_kinds import CONFIG, HEALTH, KINDS, REGION
from tests.support.compiled import patch_compiled
from tests.support.replication import Network, Node

REQUEST = Forward(7, 0, 2, 2, 1000, 1, b"PING\r\n")


@pytest.fixture
def pair() -> tuple[Node, Node]:
    """Two connected nodes of one region."""
    network = Network()
    network.region_of = dict.fromkeys(("us-a", "us-b"), "us")
    nodes = network.add("us-a", ["us-b"]), network.add("us-b", ["us-a"])
    network.run(2.0)
    return nodes


def send(node: Node, to: Node, request: Forward = REQUEST) -> None:
    near = node.identity.region == to.identity.region
    name = to.identity.node if near else str(to.identity)
    node.perform(node.replicator.forwards.send(node.network.now, name, request))


def received(node: Node) -> ForwardReceived:
    found = node.forwards.pop()
    assert isinstance(found, ForwardReceived)
    return found


def test_a_request_is_answered_in_pieces(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    send(asking, serving)
    asking.network.run(1.0)
    effect = received(serving)
    assert msgspec.structs.replace(effect.forward, timeout_ms=REQUEST.timeout_ms) == REQUEST
    large = bytes(PIECE_BYTES + 1)
    answer = serving.replicator.forwards.answer
    serving.perform(answer(effect.connection, 7, large, more=True, refused=""))
    serving.perform(answer(effect.connection, 7, b"end", more=False, refused="enough"))
    asking.network.run(1.0)
    answers = [each.answer for each in asking.forwards if isinstance(each, ForwardAnswered)]
    assert [each.more for each in answers] == [True, True, False]
    assert b"".join(each.replies for each in answers) == large + b"end"
    assert [each.refused for each in answers] == ["", "", "enough"]


def deliver_late(asking: Node, serving: Node, seconds: float, request: Forward = REQUEST) -> None:
    effects = asking.replicator.forwards.send(asking.network.now, serving.identity.node, request)
    asking.network.run(seconds)
    asking.perform(effects)
    asking.network.run(0.5)


def test_the_time_in_the_network_counts_against_the_timeout(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    deliver_late(asking, serving, 0.6)
    round_trip_ms = 2000 * asking.network.delay(asking, serving)
    assert received(serving).forward.timeout_ms == pytest.approx(400 - round_trip_ms, abs=1)


def test_a_request_that_arrives_after_its_deadline_is_refused(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    deliver_late(asking, serving, 1.0)
    assert serving.forwards == []
    assert [each.answer.refused for each in asking.forwards] == ["the request arrived after its deadline"]


def test_a_blocking_command_has_no_deadline_in_the_network(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    blocking = msgspec.structs.replace(REQUEST, flags=BLOCKING)
    deliver_late(asking, serving, 3.0, blocking)
    assert received(serving).forward == blocking


def test_what_is_under_way_on_a_link_is_lost_with_it(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    send(asking, serving)
    asking.network.run(1.0)
    serving.halt()
    asking.network.run(1.0)
    assert asking.forwards == [ForwardLost(7, sent=True)]
    asking.forwards.clear()
    send(asking, serving)
    assert asking.forwards == [ForwardLost(7, sent=False)]


def test_an_answer_that_nobody_waits_for_any_more_goes_nowhere(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    send(asking, serving)
    asking.network.run(1.0)
    effect = received(serving)
    asking.halt()
    serving.network.run(1.0)
    assert serving.replicator.forwards.answer(effect.connection, 7, b"", more=False, refused="") == []


@pytest.mark.parametrize("number", [7, 8])
def test_an_answer_that_was_not_asked_for_ends_the_connection(pair: tuple[Node, Node], number: int) -> None:
    asking, serving = pair
    send(asking, serving)
    asking.network.run(1.0)
    effect = received(serving)
    answer = serving.replicator.forwards.answer
    serving.perform(answer(effect.connection, 7, b"+PONG\r\n", more=False, refused=""))
    serving.perform(answer(effect.connection, number, b"+PONG\r\n", more=False, refused=""))
    asking.network.run(1.0)
    assert [type(each) for each in asking.forwards] == [ForwardAnswered]
    assert asking.replicator.statistics()["errors_illegal_message"] == 1


def test_nodes_of_other_regions_may_only_ask_what_a_region_has() -> None:
    network = Network()
    near, far = network.add("us", ["eu"]), network.add("eu", ["us"])
    network.run(2.0)
    receiver = next(iter(far.replicator.peers)).receiver
    assert receiver is not None
    far.ends[receiver.session.connection].send(receiver.session.encode(REQUEST))
    network.run(0.5)
    assert near.forwards == []
    assert near.replicator.statistics()["errors_illegal_message"] == 1
    network.run(2.0)
    send(far, near, Forward(7, REGION, 0, 2, 1000, 1, b"what?"))
    network.run(0.5)
    assert received(near).forward.requests == b"what?"


@pytest.mark.parametrize("region", ["us", "eu"])
def test_a_request_of_a_later_release_is_refused_and_the_link_stays(region: str) -> None:
    network = Network()
    network.region_of = {"a": "us", "b": region}
    newer, older = network.add("a", ["b"]), network.add("b", ["a"])
    network.run(2.0)
    link = next(iter(newer.replicator.peers)).receiver
    assert link is not None
    assert link.session.hello is not None
    assert partitions_in(link.session.hello.requests) == KINDS
    # As if this release had told that it knows it.
    hello = msgspec.structs.replace(link.session.hello, requests=bitmap_of([77], 80))
    link.session.accept_hello(hello)
    send(newer, older, Forward(7, 77, 0, 2, 1000, 1, b"what?"))
    network.run(0.5)
    (answer,) = newer.forwards
    assert isinstance(answer, ForwardAnswered)
    assert answer.answer.refused == "this node's release doesn't know requests of kind 77: upgrade it"
    assert older.forwards == []
    assert link is next(iter(newer.replicator.peers)).receiver
    assert link.session.hello is hello


def test_a_node_of_an_earlier_release_is_only_asked_what_it_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    network = Network()
    us = network.add("us", ["eu"])
    patch_compiled(monkeypatch, "everwrite.server.replication.protocol.session.ANSWERED", bitmap_of([HEALTH], 32))
    eu = network.add("eu", ["us"])
    network.run(2.0)
    send(us, eu, Forward(7, CONFIG, 0, 2, 1000, 1, b"vote"))
    assert us.forwards == [ForwardLost(7, sent=False)]
    send(us, eu, Forward(8, HEALTH, 0, 2, 1000, 1, b"how?"))
    network.run(0.5)
    assert received(eu).forward.number == 8
    assert eu.forwards == []
    reachable = us.replicator.forwards.reachable
    assert reachable() == {"eu": ["eu/eu-0"]}


@pytest.mark.parametrize("dialled", ["receiver", "sender"])
def test_one_connection_is_enough_between_regions(dialled: str) -> None:
    network = Network()
    us, eu = network.add("us", ["eu"]), network.add("eu", ["us"])
    network.run(2.0)
    peer = next(iter(us.replicator.peers))
    setattr(peer, dialled, None)
    assert us.replicator.forwards.reachable() == {"eu": ["eu/eu-0"]}
    send(us, eu, Forward(7, REGION, 0, 2, 1000, 1, b"what?"))
    network.run(0.1)
    effect = received(eu)
    eu.perform(eu.replicator.forwards.answer(effect.connection, 7, b"this", more=False, refused=""))
    network.run(0.1)
    assert [each.answer.replies for each in us.forwards if isinstance(each, ForwardAnswered)] == [b"this"]


def test_a_blocking_command_is_cancelled_with_its_link(pair: tuple[Node, Node]) -> None:
    asking, serving = pair
    for number in (7, 8):
        send(asking, serving, msgspec.structs.replace(REQUEST, number=number, flags=BLOCKING))
    asking.network.run(1.0)
    connection = received(serving).connection
    serving.perform(serving.replicator.forwards.answer(connection, 8, b"+OK\r\n", more=False, refused=""))
    serving.forwards.clear()
    asking.halt()
    serving.network.run(1.0)
    assert serving.forwards == [ForwardReceived(connection, msgspec.structs.replace(REQUEST, count=0, flags=BLOCKING))]
