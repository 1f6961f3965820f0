"""Repairs on demand: what differs is found and mended now, or only found."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.services.web.bodies import BODY_BYTES_MAX
from everwrite.server.tools.cmdline import cli
from tests.server.replication.replicator.repair.test_reconciliations import add_states, equal, pair
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.bootstrap import FillingNetwork, StoreNode
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.node_calls import answer_with

RARELY = ReplicationSettings(anti_entropy_interval=1e6)


def repair(node: StoreNode, *, dry_run: bool = False, thorough: bool = False) -> dict[str, Any]:
    """Begin a repair at a node and wait for its end; what it has found."""
    network, repairs = node.network, node.replicator.filling.repairs
    assert node.replicator.filling.repair(dry_run=dry_run, thorough=thorough)
    node.call("timer")
    network.run_until(lambda: not repairs.running, seconds=60.0)
    return repairs.status()


def test_a_dry_run_says_what_differs_and_changes_nothing() -> None:
    _, one, other = pair(RARELY)
    add_states(other, 30, 10)
    add_states(one, 10, 10)
    found = repair(one, dry_run=True)
    assert (found["state"], found["equal"], found["dry_run"]) == ("done", False, True)
    there = found["nodes"]["us-b-0"]
    assert (there["keys_differed"], there["only_here"], there["taken"], there["given"]) == (30, 0, 0, 0)
    assert there["only_there"] == 20
    assert len(there["examples"]) == 20
    assert {f"key-{number}" for number in range(10, 30)} & set(there["examples"])
    assert len(one.keys()) == 10


def test_a_repair_mends_what_differs() -> None:
    _, one, other = pair(RARELY)
    add_states(other, 30, 10)
    found = repair(one)
    assert not found["equal"]
    assert found["nodes"]["us-b-0"]["taken"] == 30
    assert equal(one, other)
    again = repair(one, thorough=True)
    assert again["equal"]
    assert again["number"] == found["number"] + 1
    assert again["nodes"]["us-b-0"]["partitions"] == 16


@pytest.mark.slow
def test_who_is_away_is_left_out_and_named() -> None:
    network = FillingNetwork(4, 3, settings=RARELY)
    network.run(1.0)
    network.nodes["us-d"].halt()
    network.run(1.0)
    found = repair(network.nodes["us-a"])
    assert found["nodes"]["us-d-0"]["partitions"] == 0
    assert found["nodes"]["us-d-0"]["partitions_left"] > 0
    assert not found["equal"]
    assert found["nodes"]["us-b-0"]["partitions_left"] == 0
    assert not network.nodes["us-a"].replicator.filling.repairs.broken_off(), "nobody waits for a dead neighbour"


def test_it_says_what_may_explain_a_difference() -> None:
    network = FillingNetwork(3, 3, settings=RARELY)
    network.run(1.0)
    network.nodes["us-c"].halt()
    network.run(30.0)
    assert repair(network.nodes["us-a"])["nodes"]["us-b-0"]["why"] == []
    add_states(network.nodes["us-b"], 3, 10)
    [why] = repair(network.nodes["us-a"])["nodes"]["us-b-0"]["why"]
    assert "us-c-0 can't be reached" in why


@pytest.mark.slow
def test_what_moves_meanwhile_is_left_to_others() -> None:
    network = FillingNetwork(4, 3, settings=RARELY)
    written = network.write(50, b"before")
    network.join("us-e")
    one = network.nodes["us-a"]
    network.run(1.0)
    network.change(Change(add=(RingNode("us-e-0", "us-e:1"),)))
    repair(one)
    network.settle()
    network.check(written)


@pytest.mark.slow
def test_partitions_that_a_peer_hands_off_are_compared_with_their_new_replica(monkeypatch):
    network = FillingNetwork(3, 3, settings=RARELY)
    network.join("us-d")
    network.run(1.0)
    filling = network.nodes["us-a"].replicator.filling
    with monkeypatch.context() as slowed:
        slowed.setattr(filling.repairs.queue, "due", lambda now, name: set())
        assert filling.repair(dry_run=True, thorough=False)
        network.change(Change(add=(RingNode("us-d-0", "us-d:1"),)))
        network.settle()
    network.run_until(lambda: not filling.repairs.running, seconds=10.0)
    ring = network.nodes["us-a"].ring
    shared = {name: len(ring.holdings(name) & ring.holdings("us-a-0")) for name in ("us-b-0", "us-c-0", "us-d-0")}
    assert {name: each["partitions"] for name, each in filling.repairs.status()["nodes"].items()} == shared


def test_http_begins_one_at_a_time() -> None:
    node = FakeNode()
    assert call(node, "GET", "/v1/repair")[1]["state"] == "none"
    status, found = call(node, "POST", "/v1/repair", b'{"dry_run": true}')
    assert (status, found["state"], found["dry_run"], found["thorough"]) == (200, "running", True, False)
    status, refused = call(node, "POST", "/v1/repair")
    assert (status, refused["error"]["code"]) == (409, "repair_running")
    for wrong in (b"[]", b'{"dryrun": true}', b'{"dry_run": 1}', b"{", b" " * (BODY_BYTES_MAX + 1)):
        status, refused = call(node, "POST", "/v1/repair", wrong)
        assert (status, refused["error"]["code"]) == (400, "bad_request")


@pytest.mark.parametrize("output", ["text", "json"])
def test_the_command_waits_for_the_end(
    output: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeNode()

    def answer(address: str, method: str, path: str, body: bytes = b"") -> Any:
        node.repairs.steps_left -= method == "GET"
        return call(node, method, path, body)[1]

    answer_with(monkeypatch, answer)
    monkeypatch.setattr(sys, "argv", ["everwrite", "repair", "--dry-run", "--output", output])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    assert caught.value.code == 0
    shown, progress = capsys.readouterr()
    assert progress.splitlines() == ["2 partition comparisons left", "1 partition comparison left"]
    if output == "json":
        assert json.loads(shown)["state"] == "done"
    else:
        assert "differed from b: k" in shown
        assert shown.splitlines()[-1] == "nothing was changed"
