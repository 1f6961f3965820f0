"""Erasures in the simulator, with partitions, crashes, homes and residency rules."""

import copy
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from everwrite.crdt.clock import covers
from everwrite.server.commands.handlers.internal.erasures import Erasure, orders_in
from everwrite.server.common.placement.file import RingFile
from everwrite.server.control.erasure import agent, service
from everwrite.server.control.erasure.local_stages import LocalStages
from tests.simulation.harness.disks import DATA, EngineDisk
from tests.simulation.scenarios.residency import ResidencyNode
from tests.simulation.scenarios.volumes import ask_peers, set_place
from tests.simulation.test_residency import Three
from tests.support.sampling import seeds
from tests.support.stores import open_store

pytestmark = pytest.mark.slow
KEY = b"a:MARKER:"
ID = "0123456789abcdef"
WRITES = (
    b"SET %s MARKER", b"SET %s 1 EX 9999", b"APPEND %s MARKER", b"INCR %s", b"HINCRBY %s MARKER 1", b"SADD %s MARKER",
    b"ZINCRBY %s 1 MARKER", b"RPUSH %s MARKER", b"EXPIRE %s 9999", b"PEXPIRE %s 300", b"DEL %s", b"SETBIT %s 99 1",
    b"HEXPIRE %s 9999 FIELDS 1 MARKER", b"EW.ONCE 0123456789abcdef GETSET %s MARKER",
)  # fmt: skip


@pytest.fixture(autouse=True)
def _repeatable(monkeypatch):
    monkeypatch.setattr(service, "token_hex", lambda _: ID)
    monkeypatch.setattr(agent, "token_hex", lambda _, numbers=count(): f"{next(numbers):016x}")  # noqa: B008
    monkeypatch.setattr(ResidencyNode, "expects", lambda *_: True)


class Erasing(Three):
    def erase(self, at=0):
        async def start(regions):
            regions.erasures.start([], KEY, [])

        assert self.files(), "the control"
        self.do(start, at)

    def status(self, at=0):
        return self.nodes[at].path.regions.erasures.status(ID)

    def files(self, marker=b"MARKER"):
        return [f"{node}: {path}" for node in self.nodes if node.up for path in node.files_with(marker)]

    def finish(self):
        self.settle()
        end = self.world.now + 120
        while not (self.status() and self.status().complete):
            assert self.world.now < end, self.status()
            self.wait(0.2)
        for node in self.nodes:
            node.replicator.filling.repair(dry_run=False, thorough=True)
        self.wait(2.0)


@pytest.fixture
def three():
    scenario = Erasing(1, EngineDisk)
    scenario.begin()
    return scenario


def test_an_isolated_region_is_pending_and_its_writes_go_but_new_values_stay(three):
    for command in (b"SET %s:new SECRET", b"SET %s:SECRET SECRET", b"HINCRBY %s:SECRETS SECRET 1"):
        assert three.call(0, command % KEY) in (b"OK", 1)
    three.wait(0.5)
    for node in three.nodes[:2]:
        three.network.cut(node, three.nodes[2])
    three.erase()
    three.wait(4.0)
    assert [node.store.key_count() for node in three.nodes] == [0, 0, 3]
    assert [node for node, text in three.status().pending.items() if text] == ["r2/3"]
    three.call(0, b"SET %s:new fresh" % KEY)
    three.call(2, b"APPEND %s:SECRET more" % KEY, b"HINCRBY %s:SECRETS SECRET 1" % KEY, b"SET %s:late SECRET" % KEY)
    three.finish()
    assert [dict(node.store.database) for node in three.nodes] == [{KEY + b":new": b"fresh"}] * 3
    assert [node.store.key_count() for node in three.nodes] == [1] * 3
    assert (three.files(b"SECRET"), [*three.status().rewritten.values()]) == ([], [1] * 3)


@pytest.mark.soak
@pytest.mark.parametrize(
    "setting", ["regions=r1,r2", "scope=regional", "consistency=SERIAL", "policy=delete-wins", "policy=siblings"]
)
def test_keys_of_special_buckets(three, setting):
    three.configure(f"buckets.a:.{setting}")
    for at in (1, 2):
        assert three.ask(three.nodes[at], b"SET", KEY, b"MARKER", b"EX", b"9999") == b"OK"
    three.wait(0.5)
    three.erase()
    three.finish()
    assert three.files() == []
    assert three.call(1, b"GET %s" % KEY) is None
    assert three.call(2, b"SET %s new" % KEY, b"GET %s" % KEY) == b"new"


@pytest.mark.soak
def test_the_late_writes_of_a_former_home(three):
    three.do(lambda regions: regions.mover.move(b"a:", "r2", automatic=True))
    three.ask(three.nodes[2], b"SET", KEY, b"MARKER")
    three.wait(0.5)
    for node in three.nodes[:2]:
        three.network.cut(node, three.nodes[2])
    assert three.call(2, b"SET %s:late MARKER" % KEY, b"APPEND %s x" % KEY) == 7
    three.wait(12.0)
    assert three.nodes[0].path.regions.homes.table.guards
    three.erase()
    three.wait(3.0)
    three.finish()
    assert three.files() == []


@pytest.mark.parametrize("fenced", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_the_values_go_while_a_node_is_down(three, monkeypatch, fenced):
    monkeypatch.setattr(agent, "STALLED_SECONDS", 2.0)
    monkeypatch.setattr(agent, "READERS_SECONDS", 0)
    if fenced:
        three.do(lambda regions: regions.mover.move(b"b:", "r2", automatic=True))
        three.ask(three.nodes[2], b"SET", b"b:", b"")
    # A tombstone keeps the names of incremented elements.
    writes = [each.replace(b"MARKER", b"SECRET") for each in (*WRITES, b"HSET %s MARKER MARKER") if b"INCR" not in each]
    three.call(0, *(each % (KEY + b"%d" % number) for number, each in enumerate(writes)))
    three.call(1, [b"SADD", KEY, *(b"SECRET%d" % number for number in range(300))])
    three.wait(0.5)
    three.nodes[2].crash()
    three.wait(12.0 * fenced)
    assert (bool(three.files(b"SECRET")), bool(three.nodes[0].path.regions.homes.table.guards)) == (True, fenced)
    three.erase()
    three.wait(8.0)
    status = three.status()
    assert (three.files(b"SECRET"), status.values_removed, status.complete) == (
        [],
        ["r0/1", "r1/2"] * (not fenced),
        False,
    )
    three.finish()
    assert three.files() + three.files(b"SECRET") == []


@pytest.mark.soak
def test_values_that_arrive_without_their_nodes_mark_go_too(three, monkeypatch):
    monkeypatch.setattr(agent, "STALLED_SECONDS", 2.0)
    monkeypatch.setattr(agent, "READERS_SECONDS", 0)
    monkeypatch.setattr(three.nodes[2].path.regions.erasures.agent, "_take_orders", lambda: None)
    three.call(0, b"SET %s 1" % KEY)
    three.erase()
    three.wait(10.0)
    assert three.status().values_removed == ["r0/1", "r1/2"]
    three.call(2, b"SET %s SECRET" % KEY)
    three.wait(1.0)
    three.nodes[2].crash()
    assert (bool(three.files(b"SECRET")), three.status().values_removed) == (True, [])
    three.wait(10.0)
    assert (three.files(b"SECRET"), three.status().values_removed) == ([], ["r0/1", "r1/2"])


def test_a_last_copy_in_an_excluded_region(three):
    three.configure("buckets.a:.regions=r1,r2")
    three.nodes[0].enter()
    three.nodes[0].store.database[KEY] = b"MARKER"
    three.erase()
    three.finish()
    assert three.files() == []


def test_tombstones_are_collected_after_a_restart_in_an_idle_cluster(three):
    three.call(0, b"SET %s 1" % KEY)
    three.wait(3.0)
    three.call(0, b"DEL %s" % KEY)
    deleted = dict(three.nodes[0].store.applied)
    three.wait(0.5)
    three.nodes[2].crash()
    three.wait(3.0)
    three.settle()
    three.wait(8.0)
    assert [covers(node.store.database.horizon, deleted) for node in three.nodes] == [True] * 3


class Faulty(Erasing):
    sizes = ((1, 1, 1), (3, 1), (4, 1))
    think_seconds = 0.3

    def request(self, node):
        key = KEY + b"%d" % self.random.randrange(8)
        self.send(node, [(self.random.choice(WRITES) % key).split()], bool)

    def check(self):
        self.ask(self.nodes[0], b"SET", b"bystander", b"stays")
        self.erase()
        for _ in range(6):
            self.wait(self.random.expovariate(0.7))
            self.random.choice(self.faults())(self)
        self.finish()
        assert (self.files(), self.status().rewritten) == ([], {})
        # Counters start again, although their floors are gone.
        for node in self.nodes:
            self.ask(node, b"INCR", KEY + b"0")
        self.wait(2.0)
        for node in self.nodes:
            assert [self.ask(node, b"GET", key) for key in (KEY + b"0", b"bystander")] == [
                b"%d" % len(self.nodes),
                b"stays",
            ]


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(60, 0))
def test_nothing_is_left_after_faults(seed, monkeypatch):
    monkeypatch.setattr(agent, "STALLED_SECONDS", (1.0, 60.0)[seed % 2])
    Faulty(seed, EngineDisk, operations=50).run()


def snapshot_of(node):
    return node.disk.files.copy(), copy.deepcopy(node.files)


def return_from(three, node, snapshot, *, as_copy=False):
    node.crash()
    node.disk.files, node.files = snapshot
    if as_copy:
        set_place(node.disk.files, "backup")
        node.disk.number += 100
    node.start()


def finish_repeats(three):
    three.wait(8.0)
    end = three.world.now + 120
    while problems := [line for node in three.nodes for line in node.path.regions.erasures.problems()]:
        assert three.world.now < end, problems
        three.wait(0.5)


@pytest.mark.parametrize(
    ("rule", "how"),
    [
        ("r1", "rollback"),
        *(pytest.param(rule, "copy", marks=pytest.mark.soak) for rule in ("r1", "r0,r1,r2")),
        pytest.param("r0,r1,r2", "rollback", marks=pytest.mark.soak),
        *(pytest.param(rule, "midway", marks=pytest.mark.soak) for rule in ("r1", "r0,r1,r2")),
    ],
)
def test_an_earlier_copy_of_a_directory_is_erased_again_and_new_values_stay(three, rule, how):
    node = three.nodes[1]
    node.disk.ask_peers = partial(ask_peers, node)
    three.configure(f"buckets.a:.regions={rule}")
    for command in (b"SET %s:1 SECRET", b"SET %s:2 SECRET", b"HSET %s:3 SECRET 1", b"SET %s:4 SECRET"):
        assert three.call(1, command % KEY) in (b"OK", 1)
    three.wait(0.5)
    snapshot = snapshot_of(node)
    three.erase()
    while how == "midway" and not Erasure(node.store.database, ID).order():
        three.wait(0.005)
        snapshot = snapshot_of(node)
    three.finish()
    expected = {KEY + b":4": b"after the return"}
    if rule != "r1":
        expected[KEY + b":2"] = b"again"
        three.call(0, b"SET %s:2 again" % KEY)
    for peer in node.peers:
        three.network.cut(node, peer)
    return_from(three, node, snapshot, as_copy=how == "copy")
    assert node.files_with(b"SECRET")
    three.wait(7.0 * (how == "midway"))  # it must not sweep on its own meanwhile
    node.store.database[KEY + b":4"] = expected[KEY + b":4"]
    three.settle()
    end = three.world.now + 30
    while not (node.up and node.path.regions.erasures.agent.unfinished() and three.status(1).keys):
        assert three.world.now < end
        three.wait(0.2)
    assert not three.status(1).complete
    finish_repeats(three)
    assert three.status(1).complete
    assert (dict(node.store.database), node.store.key_count()) == (expected, len(expected))
    assert three.files(b"SECRET") == []
    assert [order.id for order in node.path.regions.erasures.orders()] == [ID]


def test_a_copy_of_the_embedded_store_that_has_seeded_the_cluster_is_not_new(three):
    three.call(0, b"SET %s SECRET" % KEY)
    three.erase()
    three.finish()
    with open_store(77, now_ms=three.nodes[0].wall_ms) as embedded:
        embedded[KEY] = b"SECRET"
        stages, [order] = LocalStages(embedded), orders_in(three.nodes[0].store.database)
        assert not stages.is_newer_than(order)


def test_restarts_and_new_stores_repeat_no_erasure(three):
    three.call(0, b"SET %s MARKER" % KEY)
    three.erase()
    three.finish()
    three.replace_store(three.nodes[2])
    three.wait(1.0)
    three.nodes[1].crash()
    RingFile(Path(DATA), "erased", three.nodes[1].disk.files).remove()  # as after release 0.5
    three.nodes[1].start()
    for node in three.nodes:
        node.crash()
        node.start()
    three.wait(8.0)
    assert [len(orders_in(node.store.database, repeats=True)) for node in three.nodes] == [1] * 3


@pytest.mark.soak
def test_a_rollback_revives_no_collected_key_and_reports_keys_that_a_rule_had_removed(three):
    node = three.nodes[1]
    node.disk.ask_peers = partial(ask_peers, node)
    three.call(0, b"SET b:k SECRET", b"SET string old", b"SADD set old", b"INCRBY count 10", b"RPUSH list old")
    three.wait(0.5)
    snapshot = snapshot_of(node)
    node.crash()
    node.start()
    three.wait(3.0)
    three.configure("buckets.b:.regions=r0")
    three.call(0, b"DEL string set count list")
    three.wait(15.0)
    for each in three.nodes:
        each.store.compact()
        assert each.store.kept_context(b"set") == {}
    for peer in node.peers:
        three.network.cut(node, peer)
    return_from(three, node, snapshot)
    three.wait(2.0)
    assert three.call(1, b"SADD set new", b"RPUSH list new", b"INCR count") == 11
    for peer in node.peers:
        three.network.heal(node, peer)
    three.wait(30.0)
    for at in range(3):
        found = [three.call(at, command) for command in (b"GET string", b"SMEMBERS set", b"LRANGE list 0 -1")]
        assert [found[0], [*found[1]], found[2], three.call(at, b"GET count")] == [None, [b"new"], [b"new"], b"1"]
    assert three.call(1, b"GET b:k").startswith("RESIDENCY")
    assert three.nodes[0].agent.stranded() == {"r1"}
