"""Proofs that all regions are equal: what is asked of whom, how often, and when there is none."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from everwrite.errors import EverwriteError, ServerError
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.control.rings.convergence import Convergence
from everwrite.server.replication.protocol.residency import Residency
from everwrite.server.replication.protocol.wire.request_kinds import PROVE
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.tools.cmdline import cli
from tests.server.replication.replicator.repair.test_reconciliations import add_states, equal, pair
from tests.server.replication.replicator.repair.test_repairs import RARELY
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.node_calls import answer_with
from tests.support.stores import open_store

PARTITIONS = 16
NOW_MS = 1_700_000_000_000
DRIFT_MS = 500
FAR = 0xABCD0001


class Region:
    """The region `eu` of two nodes, and two others. `differs` is what each round of comparisons finds."""

    def __init__(self) -> None:
        self.store = open_store(1, now_ms=NOW_MS)
        self.positions: dict[str, dict[int, int] | None] = {"eu": {}, "us": {FAR: 5}, "ap": {}}
        self.differs = [0]
        self.asked: list[str] = []
        self.compared = dict.fromkeys(("us/us-0", "us/us-1", "ap/ap-0"), frozenset(range(PARTITIONS)))
        nodes = {"eu": ["eu-0", "eu-1"], "us": ["us-0", "us-1", "us-2"], "ap": ["ap-0"]}
        self.rings = {
            region: initial_ring(region, [RingNode(name) for name in names], PARTITIONS, len(names))
            for region, names in nodes.items()
        }
        self.begun: list[Mapping[int, int]] = []
        there = {"us": ["us/us-0"], "ap": ["ap/ap-0"], "eu": ["eu-1"]}
        self.convergence = Convergence(
            self.store, region="eu", node="eu-0", regions=lambda: there,
            positions=self.far, compare=self.begin, compared=self.result, call=self.call,
            rings=lambda: self.rings, stores=lambda: True,
            drift_ms=DRIFT_MS, interval=1e6, residency=Residency.without_rules("eu"), chance=lambda: 0.5,
        )  # fmt: skip

    async def far(self, region: str) -> dict[int, int] | None:
        return self.positions[region]

    async def call(self, node: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        assert kind == PROVE
        self.asked.append(node)
        try:
            return Outcome(await self.convergence.serve(payload, seconds))
        except EverwriteError as error:
            return Outcome(None, str(error), sent=False)

    def begin(self, after: Mapping[int, int]) -> bool:
        self.begun.append(after)
        return True

    def result(self) -> tuple[Mapping[str, frozenset[int]], int]:
        return self.compared, self.differs[min(len(self.begun), len(self.differs)) - 1]

    def prove(self) -> dict[str, Any]:
        """Ask for a proof, and wait for what comes of it."""

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.convergence.run)
                self.convergence.start()
                assert self.convergence.status()["state"] == "running"
                while self.convergence.status()["state"] == "running":  # noqa: ASYNC110
                    await trio.sleep(0.1)
                nursery.cancel_scope.cancel()

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        return self.convergence.status()


def test_all_that_was_acknowledged_before_the_proof_is_everywhere() -> None:
    region = Region()
    region.store.claim({FAR: 5})
    found = region.prove()
    assert found == {
        "state": "done", "reason": "", "as_of_ms": NOW_MS - DRIFT_MS, "regions": ["ap", "eu", "us"], "keys_differed": 0,
        "ended": 1,
    }  # fmt: skip
    assert sorted(region.asked) == ["eu-0", "eu-1"]
    assert region.begun == [{FAR: 5}] * 2


@pytest.mark.parametrize(("differs", "rounds"), [([0], 1), ([3, 3, 0], 2), ([3], 3)])
def test_what_differed_is_compared_again(differs: list[int], rounds: int) -> None:
    region = Region()
    region.store.claim({FAR: 5})
    region.differs = differs
    assert region.prove()["keys_differed"] == 2 * differs[0]
    assert len(region.asked) == 2 * rounds


@pytest.mark.slow
def test_who_asks_during_a_proof_gets_one_with_a_later_cut() -> None:
    """Else a drain would be called complete by a proof that began before it."""

    class Written(Region):
        def begin(self, after: Mapping[int, int]) -> bool:
            if not self.begun:
                self.positions["us"] = {FAR: 99}
                self.convergence.start()
            return super().begin(after)

    region = Written()
    region.store.claim({FAR: 5})
    assert region.prove()["state"] == "failed"


def break_positions(region: Region) -> None:
    region.positions["ap"] = None


def break_log(region: Region) -> None:
    region.positions["us"] = {FAR: 6}


def break_comparison(region: Region) -> None:
    # One of three may have something that the other two don't, which a majority of them shows.
    region.compared["us/us-1"] = frozenset(range(PARTITIONS - 1))


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (break_positions, "too few nodes of region ap"),
        (lambda region: region.rings.pop("ap"), "the ring of region ap isn't known"),
        (lambda region: region.rings.pop("eu"), "the ring of region eu isn't known"),
        (break_log, "eu-1 did not complete anti-entropy"),
        (break_log, "eu-0 did not complete anti-entropy: it lags behind"),
        (break_comparison, "of region us too few replicas could be compared, of partition 15 1 of 2"),
    ],
)
def test_nothing_is_claimed_of_regions_that_cant_be_compared(damage: Callable[[Region], None], reason: str) -> None:
    region = Region()
    region.store.claim({FAR: 5})
    before = region.prove()["as_of_ms"]
    damage(region)
    found = region.prove()
    assert found["state"] == "failed"
    assert reason in found["reason"]
    assert found["as_of_ms"] == before


def test_while_a_region_is_away_the_others_are_compared() -> None:
    region = Region()
    region.store.claim({FAR: 5})
    break_positions(region)
    region.differs = [3, 0]
    found = region.prove()
    assert (found["state"], found["as_of_ms"], found["keys_differed"]) == ("failed", None, 3)
    assert "too few nodes of region ap reported" in found["reason"]
    assert region.begun == [{FAR: 5}] * 4


def test_one_node_of_the_cluster_proves_by_itself() -> None:
    region = Region()
    region.store.claim({FAR: 5})

    async def main(own: str, node: str) -> int:
        region.asked.clear()
        region.convergence._region, region.convergence._node = own, node
        region.convergence._interval = 300.0
        with trio.move_on_after(301.0):
            await region.convergence.run()
        return len(region.asked)

    def asks(own: str, node: str) -> int:
        return trio.run(main, own, node, clock=trio.testing.MockClock(autojump_threshold=0))

    assert asks("eu", "eu-0") == 0  # ap comes first
    region.convergence._regions = lambda: {"us": ["us/us-0"], "ap": [], "eu": ["eu-1"]}
    region.positions["ap"] = {}
    assert asks("eu", "eu-0") == 2
    assert asks("eu", "eu-2") == 0


def test_what_a_log_has_lost_is_found_and_joined() -> None:
    _, one, other = pair(RARELY)
    add_states(other, 30, 10)
    proofs = one.replicator.filling.proofs
    assert one.replicator.filling.prove(dict(one.store.applied))
    assert not one.replicator.filling.prove({})
    one.call("timer")
    one.network.run_until(lambda: proofs.result() is not None, seconds=60.0)
    compared, keys = proofs.result() or ({}, 0)
    assert (keys, len(compared["us/us-b-0"])) == (30, 16)
    assert equal(one, other)


@pytest.mark.parametrize(("reason", "status"), [("", 0), ("apac is away", 1)])
def test_the_command_waits_for_the_proof(
    reason: str, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeNode()
    node.regions.reason = reason
    answer_with(monkeypatch, lambda _, method, path: call(node, method, path)[1])
    monkeypatch.setattr(sys, "argv", ["everwrite", "region", "converged"])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    output, errors = capsys.readouterr()
    assert caught.value.code == status
    if reason:
        assert reason in errors
    else:
        assert output.startswith("apac, us-east converged up to 2023-11-14 22:13:20.123+00:00\n2 keys differed")


@pytest.mark.parametrize(
    ("words", "reason", "status", "said"),
    [
        ("drain apac --to eu", "", 0, "apac has no unreplicated writes"),
        ("drain apac --to eu", "us is away", 1, "apac is drained, but convergence was not verified: us is away"),
        ("drain us --to eu", "", 1, "there is no region us"),
        ("restore apac", "", 0, "apac-0  00000000abcd  away"),
    ],
)
def test_a_region_is_drained_and_restored(
    words: str,
    reason: str,
    status: int,
    said: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = FakeNode()
    node.regions.reason = reason

    async def nothing_taken_over() -> dict[str, Any]:
        return {"taken_regions": {}}

    monkeypatch.setattr(node.inspector, "status", nothing_taken_over, raising=False)

    def call_node(_address: str, method: str, path: str, body: bytes = b"") -> Any:
        code, answer = call(node, method, path, body)
        if code >= 400:
            raise ServerError(answer["error"]["message"])
        return answer

    answer_with(monkeypatch, call_node)
    monkeypatch.setattr(sys, "argv", ["everwrite", "region", *words.split()])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    output, errors = capsys.readouterr()
    assert (caught.value.code, said in output + errors) == (status, True), output + errors
    assert node.regions.drained == ("eu" if words.startswith("drain apac") else None)


def test_the_cut_is_what_nodes_are_told() -> None:
    region = Region()
    region.store.claim({FAR: 5})
    payload = msgspec.msgpack.encode({FAR: 4})

    async def main() -> bytes:
        return await region.convergence.serve(payload, 1.0)

    compared, keys = msgspec.msgpack.decode(trio.run(main))
    assert (compared["ap/ap-0"], keys) == (list(range(PARTITIONS)), 0)
    assert region.begun == [{FAR: 4}]


def test_the_nodes_of_a_region_compare_at_the_same_time() -> None:
    class Meeting(Region):
        def result(self):
            assert trio.current_time() < 10
            assert self.convergence.status()["round"] == 1
            return super().result() if len(self.begun) == 2 else None

    region = Meeting()
    region.store.claim({FAR: 5})
    assert region.prove()["state"] == "done"


def test_the_status_names_the_nodes_that_are_still_comparing():
    seen = []

    class Straggling(Region):
        async def call(self, node, *request):
            await trio.sleep(2 if node == "eu-1" else 1)
            seen.append(self.convergence.status()["waiting_for"])
            return await super().call(node, *request)

    region = Straggling()
    region.store.claim({FAR: 5})
    assert "waiting_for" not in region.prove()
    assert seen == [["eu-0", "eu-1"], ["eu-1"]]
