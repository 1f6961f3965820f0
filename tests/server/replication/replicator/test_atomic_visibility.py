"""No node shows part of another region's transaction. Real stores in virtual time, checked after every event."""

from __future__ import annotations

import itertools
import random
import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from everwrite.api.database import open_database
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.common.placement.topology import TopologyView
from everwrite.server.replication.protocol.catchup.lookahead import Lookahead
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.partial_copies import GRACE_SECONDS
from everwrite.server.replication.replicator.state_gate import StateGate
from everwrite.server.replication.replicator.topology.backfills import CARRY_SECONDS, Backfills
from everwrite.server.replication.replicator.topology.log_order import LogOrder
from tests.simulation.scenarios.transactions import run_pipeline
from tests.support.compiled import patch_compiled
from tests.support.native import MemoryFiles
from tests.support.replication import Network, Node, RingMemory, errors
from tests.support.sampling import seeds
from tests.support.stores import replayed

ACCOUNTS = (b"x", b"y", b"z", b"w")


class BankNode(Node):
    """Its accounts always sum to zero."""

    was_torn = False

    def make_store(self, store_id: int) -> Any:
        self.db = open_database(
            "/data", files=MemoryFiles(), background=False, store_id=store_id, now_ms=self.clock_ms()
        )
        self.version = RingMemory()
        return self.db

    def call(self, name: str, *arguments: object) -> None:
        self.db.set_time(self.clock_ms())
        super().call(name, *arguments)
        is_excused = self.network.tears_if_reported and self.partial(GRACE_SECONDS)
        assert sum(self.balances()) == 0 or is_excused, f"{self.name} shows a torn transaction: {self.balances()}"
        self.was_torn |= sum(self.balances()) != 0

    def partial(self, after: float = 0.0) -> tuple[str, ...]:
        return self.replicator.partial_copies.regions(self.network.now + after)

    def balances(self) -> list[int]:
        return [int(self.db.get(key) or 0) for key in ACCOUNTS]

    def transfer(self, source: bytes, target: bytes, amount: int) -> None:
        self.db.set_time(self.clock_ms())
        with self.db.batch() as batch:
            for key, change in ((source, -amount), (target, amount)):
                batch.put(key, b"%d" % (int(self.db.get(key) or 0) + change))
        self.call("local_write")

    def append(self, key: str, text: str) -> None:
        """Make an edit, which a receiver with a concurrent write has to pull."""
        self.execute(("APPEND", key, text))

    def execute(self, *commands: tuple[object, ...]) -> None:
        self.db.set_time(self.clock_ms())
        node: Any = SimpleNamespace(store=SimpleNamespace(database=self.db, commit=self.db.commit))
        run_pipeline(node, commands)

    def count(self, name: str) -> int:
        return self.replicator.statistics()[name]


class Bank(Network):
    """Regions a, b, c of these sizes, with the nodes a0, a1 and so on."""

    tears_if_reported = False  # where only states are left

    def __init__(self, *sizes: int, replicas: int = 9, **options: Any) -> None:
        super().__init__(**options)
        names = [f"{region}{number}" for region, size in zip("abcd", sizes, strict=False) for number in range(size)]
        self.region_of = {name: name[0] for name in names}

        def setup(node: Any) -> RingSetup:
            region = node.identity.region
            near = [RingNode(f"{name}-0") for name in names if name[0] == region]
            ring = initial_ring(region, near, PARTITIONS_MIN, min(replicas, len(near)))
            return RingSetup(ring, PARTITIONS_MIN, database=node.db, version=node.version)

        self.ring_setup = setup
        for one, other in itertools.combinations(names, 2):
            self.heal(one, other, 0.001 if one[0] == other[0] else 0.02)
        self.all = [
            BankNode(self, name, number, [other for other in names if other != name], "test", name[0])
            for number, name in enumerate(names, 1)
        ]
        self.nodes = {node.name: node for node in self.all}
        self.run(3.0)

    def of(self, region: str) -> list[BankNode]:
        return [node for node in self.all if node.name.startswith(region)]

    def set_delay(self, one: str, other: str, seconds: float | None) -> None:
        for near, far in itertools.product(self.of(one), self.of(other)):
            self.delays[frozenset((near.name, far.name))] = seconds

    def reaches(self, region: str, writer: BankNode, seconds: float) -> None:
        origin, timestamp = writer.db.origin, writer.db.last_timestamp
        nodes = self.of(region)
        self.run_until(lambda: all(n.db.applied.get(origin, 0) >= timestamp for n in nodes), seconds=seconds)


def transfer_behind_cut(size: int, delay: float | None = None, **options: Any) -> tuple[Bank, BankNode, BankNode]:
    """Region b has a transfer of a, and c does not. Returns a node of b and one of c."""
    bank = Bank(size, size, size, **options)
    bank.set_delay("a", "c", delay)
    bank.all[0].transfer(b"x", b"y", 10)
    bank.reaches("b", bank.all[0], 1.0)
    return bank, bank.of("b")[0], bank.of("c")[0]


def overwrite(size: int) -> Bank:
    bank, b, c = transfer_behind_cut(size)
    b.transfer(b"x", b"z", 1)
    bank.reaches("c", b, 1.5)
    assert c.balances() == [-11, 10, 1, 0]
    return bank


def repair(size: int, region: str = "c") -> Bank:
    bank, _, _ = transfer_behind_cut(size)
    origin, timestamp = bank.all[0].db.origin, bank.all[0].db.transaction_positions()[bank.all[0].db.origin]
    for near, far in itertools.product(bank.of("a"), bank.of("c")):
        bank.break_connections(near.name, far.name)
    for node in bank.of(region):
        node.replicator.filling.repair(dry_run=False, thorough=False)
        node.call("part_changed")
    bank.run_until(lambda: any(node.balances()[0] for node in bank.of("c")), seconds=3.0)
    # Two keys fit into one message of states, but a larger difference does not.
    for node in bank.of("c"):
        assert not node.balances()[0] or node.db.applied[origin] >= timestamp, "torn: a state is ahead of the log"
    return bank


def quorum_read(size: int) -> Bank:
    bank = Bank(1, size)
    gateway = next(n for n in bank.of("b") if any(p.receiver for p in n.replicator.peers if p.region == "a"))
    reader = next(node for node in bank.of("b") if node is not gateway)
    bank.cut(gateway.name, reader.name)
    bank.all[0].transfer(b"x", b"y", 10)
    bank.run(0.3)  # before the log is rerouted
    token = reader.ask([b"x"], 1, 2.0)
    bank.run_until(lambda: token in reader.answered)
    assert (reader.answered[token], reader.balances()) == (1, [-10, 10, 0, 0])
    return bank


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_change_brings_the_transaction_that_it_overwrites(size: int) -> None:
    assert not any(errors(node) or node.count("dependency_waivers") for node in overwrite(size).all)


@pytest.mark.parametrize("initiator", "bc")
@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_anti_entropy_waits_for_the_log(size: int, initiator: str) -> None:
    bank = repair(size, initiator)
    bank.run_until(lambda: not any(node.replicator.filling.repairs.running for node in bank.all), seconds=10.0)


def test_a_quorum_read_waits_for_the_log() -> None:
    quorum_read(3)


@pytest.mark.parametrize(("scenario", "size"), [(overwrite, 1), (repair, 1), (quorum_read, 3)])
def test_the_scenarios_tear_transactions_without_the_waits(
    scenario: Callable[[int], Bank], size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LogOrder, "add", lambda *_, **__: None)
    monkeypatch.setattr(StateGate, "admits", lambda *_: True)
    with pytest.raises(AssertionError, match="torn"):
        scenario(size)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_third_region_relays_the_log_of_a_cut_link(size: int) -> None:
    bank, _, _ = transfer_behind_cut(size)
    bank.reaches("c", bank.all[0], 15.0)


def test_a_dependency_that_arrives_soon_needs_no_backfill() -> None:
    bank, b, c = transfer_behind_cut(1, 0.2)
    b.transfer(b"x", b"z", 1)
    bank.reaches("c", b, 0.25)
    assert (c.count("dependency_waits"), b.count("backfills")) == (1, 0)


def test_a_backfill_ends_and_can_start_again() -> None:
    bank = overwrite(1)
    a, b, _ = bank.all
    bank.set_delay("a", "c", 0.02)
    bank.run(CARRY_SECONDS + 2)
    bank.set_delay("a", "c", None)
    a.transfer(b"x", b"y", 10)
    bank.reaches("b", a, 1.0)
    b.transfer(b"x", b"z", 1)
    bank.reaches("c", b, 1.0)
    assert b.count("backfills") == 2


def test_a_backlog_with_transactions_is_not_replaced_by_states() -> None:
    bank = Bank(1, 1, settings=ReplicationSettings(coalesce_bytes=1))
    a, b = bank.all
    b.halt()
    for _ in range(300):
        a.db[b"hot"] = bytes(10_000)
    a.transfer(b"x", b"y", 10)
    b.boot()
    bank.reaches("b", a, 10.0)
    assert not any(log.event == "resync" for log in a.logs)


def fill_between_accounts(node: BankNode, rounds: int = 1) -> None:
    """Put several batches of a resync between the keys x and y."""
    rng = random.Random(1)
    for number in [*range(30)] * rounds:
        node.db[b"x%02d" % number] = rng.randbytes(10_000)


@pytest.fixture
def small_resync_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    patch_compiled(monkeypatch, "everwrite.replica.sending.resync.RESYNC_BATCH_BYTES", 20_000)


@pytest.mark.slow
@pytest.mark.usefixtures("small_resync_batches")
def test_states_that_replace_a_backlog_end_at_a_new_transaction() -> None:
    bank = Bank(1, 1, settings=ReplicationSettings(coalesce_bytes=1, window_bytes=20_000))
    a, b = bank.all
    b.halt()
    fill_between_accounts(a, rounds=12)
    b.boot()
    bank.run_until(lambda: b"x10" in b.db)
    assert any(peer.sender.resyncing for peer in a.replicator.peers)
    assert not b.partial()
    a.transfer(b"x", b"y", 10)
    bank.reaches("b", a, 60.0)
    assert b.db.digest() == a.db.digest()


def resync_with_transfer() -> tuple[Bank, BankNode, BankNode]:
    """Region b is amid a resync, and has one of the two keys of a transfer."""
    bank = Bank(1, 1, settings=ReplicationSettings(window_bytes=20_000))
    bank.tears_if_reported = True
    a, b = bank.all
    b.halt()
    a.transfer(b"x", b"y", 10)
    fill_between_accounts(a)
    a.db.compact(keep_log=False)
    b.boot()
    bank.run_until(lambda: b"x10" in b.db)
    assert (b.was_torn, b.partial(), a.partial()) == (True, ("a",), ())
    return bank, a, b


@pytest.mark.slow
@pytest.mark.usefixtures("small_resync_batches")
def test_a_resync_is_reported_until_the_log_has_brought_what_was_written_meanwhile() -> None:
    bank, a, b = resync_with_transfer()
    # The transfer is behind 300 kB of log when the resync ends, which then takes some seconds.
    fill_between_accounts(a)
    a.transfer(b"x", b"z", 1)
    bank.run_until(lambda: b.db.stats()["resyncs"] == 1)
    bank.bytes_per_second = 50_000
    bank.run(3.0)
    assert (b.balances(), b.partial()) == ([-10, 10, 1, 0], ("a",))
    bank.run_until(lambda: not b.partial(), seconds=20.0)
    assert b.balances() == [-11, 10, 1, 0]


@pytest.mark.slow
@pytest.mark.usefixtures("small_resync_batches")
def test_a_region_of_three_reports_a_resync_while_any_of_its_nodes_shows_a_part(monkeypatch) -> None:
    bank, reports = Bank(1, 3, settings=ReplicationSettings(window_bytes=20_000)), {}
    bank.tears_if_reported = True

    def of_region(node: BankNode, _after: float = 0.0) -> set[str]:
        """As health reports, without their delay."""
        reports[node] = node.replicator.partial_copies.regions(bank.now, set().union(*reports.values()))
        return set().union(*reports.values())

    monkeypatch.setattr(BankNode, "partial", of_region)
    a, *others = bank.all
    bank.set_delay("a", "b", None)
    for node in others:
        bank.break_connections(a.name, node.name)
    a.transfer(b"x", b"y", 10)
    fill_between_accounts(a)
    a.db.compact(keep_log=False)
    bank.bytes_per_second = 60_000
    bank.set_delay("a", "b", 0.02)
    bank.reaches("b", a, 60.0)
    assert all(node.was_torn for node in others)
    bank.run_until(lambda: not any(node.partial() for node in others), seconds=10.0)


@pytest.mark.slow
@pytest.mark.usefixtures("small_resync_batches")
def test_an_interrupted_resync_is_reported_while_its_sender_is_away() -> None:
    bank, a, b = resync_with_transfer()
    a.halt()
    bank.run(20.0)
    assert b.partial() == ("a",)
    a.boot()
    bank.run_until(lambda: not b.partial(), seconds=20.0)
    assert b.balances() == [-10, 10, 0, 0]


def edit_behind_cut(*sizes: int, overwriter: int = 0, **options: Any) -> tuple[Bank, BankNode, BankNode]:
    """Region a has edited x, and a node of b has overwritten the edit's base. They cannot hear each other."""
    bank = Bank(*sizes, **options)
    a, b = bank.all[0], bank.of("b")[overwriter]
    a.db[b"x"] = b"0" * 2000
    a.call("local_write")
    bank.run(1.0)
    bank.set_delay("a", "b", None)
    for node in bank.of("b"):
        bank.break_connections(a.name, node.name)
    b.db[b"x"] = b"0"
    b.call("local_write")
    bank.run(0.1)
    a.append("x", "0")
    return bank, a, b


def pull_with_transfer(size: int, overwriter: int = 0) -> Bank:
    bank, a, b = edit_behind_cut(1, size, overwriter=overwriter)
    fill_between_accounts(a)
    a.transfer(b"x", b"y", 10)
    bank.set_delay("a", "b", 0.02)
    bank.reaches("b", a, 20.0)
    assert (b.balances(), any(node.db.stats()["pulls"] for node in bank.of("b"))) == ([-10, 10, 0, 0], True)
    return bank


@pytest.mark.slow
@pytest.mark.parametrize(("size", "overwriter"), [(1, 0), (3, 0), (3, 1), (3, 2)])
def test_a_pulled_state_is_shown_with_the_later_transaction_that_it_includes(size: int, overwriter: int) -> None:
    bank = pull_with_transfer(size, overwriter)
    assert not any("illegal_message" in errors(node) or node.partial() for node in bank.all)
    assert len({node.db.digest() for node in bank.all}) == 1
    assert all(replayed(node.db).digest() == node.db.digest() for node in bank.of("b"))


@pytest.mark.slow
def test_a_pull_tears_a_transaction_without_the_lookahead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lookahead, "note", lambda *_, **__: None)
    with pytest.raises(AssertionError, match="torn"):
        pull_with_transfer(1)


@pytest.mark.sample(slow=2)
@pytest.mark.slow
@pytest.mark.parametrize("partition", range(4))
def test_a_sharded_region_shows_a_pulled_state_with_its_later_transaction(partition: int, monkeypatch) -> None:
    """The partitions differ in their replicas, so that the log arrives both directly and through a gateway."""
    bank = Bank(1, 4, replicas=2)
    a, bits = bank.all[0], PARTITIONS_MIN.bit_length() - 1
    names = (b"account %d" % number for number in itertools.count())
    x, y = itertools.islice((key for key in names if a.db.placement.partition_of(key, bits) == partition), 2)
    monkeypatch.setattr(f"{__name__}.ACCOUNTS", (x, y))
    a.db[x] = b"0" * 2000
    a.call("local_write")
    bank.run(5.0)
    holders = [node for node in bank.of("b") if x in node.db]
    bank.set_delay("a", "b", None)
    holders[0].db[x] = b"0"
    holders[0].call("local_write")
    bank.run(0.1)
    a.append(x.decode(), "0")
    fill_between_accounts(a)
    a.transfer(x, y, 10)
    fill_between_accounts(a)
    a.call("local_write")
    bank.set_delay("a", "b", 0.02)
    bank.reaches("b", a, 20.0)
    assert [(node.balances(), node.db.stats()["pulls"] > 0) for node in holders] == [([-10, 10], True)] * 2
    assert sum(map(len, (node.db for node in bank.of("b")))) == 2 * len(a.db)
    assert all(replayed(node.db).digest() == node.db.digest() for node in holders)


@pytest.mark.slow
@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("size", [1, 3])
def test_a_pulled_state_waits_for_the_transaction_of_a_third_region(size: int, is_cut: bool) -> None:
    """That transaction overwrites the pulled edit, so each of the two logs waits for the other."""
    bank, a, b = edit_behind_cut(1, size, 1)
    c = bank.all[-1]
    bank.set_delay("b", "c", None)
    a.call("local_write")
    bank.reaches("c", a, 1.0)
    c.transfer(b"x", b"y", 10)
    bank.reaches("a", c, 1.0)
    bank.set_delay("a", "b", 0.02)
    bank.set_delay("b", "c", None if is_cut else 0.3)
    bank.run_until(lambda: any(node.db.stats()["pulls"] for node in bank.of("b")), seconds=20.0)
    bank.reaches("b", c, 2.0)
    assert b.balances() == [-10, 10, 0, 0]


@pytest.mark.slow
def test_a_pulled_transaction_beyond_the_window_is_reported_until_the_log_has_brought_it() -> None:
    bank, a, b = edit_behind_cut(1, 1, settings=ReplicationSettings(window_bytes=20_000))
    bank.tears_if_reported = True
    fill_between_accounts(a)
    a.transfer(b"x", b"y", 10)
    bank.set_delay("a", "b", 0.02)
    bank.run_until(lambda: b.db.stats()["pulls"] > 0, seconds=20.0)
    bank.run_until(lambda: b.balances() == [-10, 10, 0, 0], seconds=2.0)
    assert (b.was_torn, b.partial(GRACE_SECONDS)) == (True, ())


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_a_chain_of_pulls_that_reach_ever_further_does_not_stop_the_log(size: int, monkeypatch) -> None:
    """Each pulled string includes a later transaction, which has edited another contended string."""
    monkeypatch.setattr("everwrite.server.replication.protocol.catchup.lookahead.REMOTE_WAIT_MS", 500)
    bank = Bank(1, size)
    bank.tears_if_reported = True
    a, b = bank.all[:2]
    a.execute(*[("SET", number, "." * 2000) for number in range(40)])
    a.call("local_write")
    bank.reaches("b", a, 5.0)
    began = a.db.last_timestamp
    bank.set_delay("a", "b", 0.05)
    for number in range(1, 40):
        b.execute(("SET", number, "concurrent"))
        b.call("local_write")
        a.execute(("MULTI",), ("APPEND", number - 1, "."), ("APPEND", number, "."), ("EXEC",))
        a.call("local_write")
        bank.run(0.035)
    assert all(node.db.applied[a.db.origin] > began for node in bank.of("b"))
    bank.run_until(lambda: len({node.db.digest() for node in bank.all}) == 1, seconds=15.0)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["LOOKAHEAD_CHANGES_MAX", "PULLED_BYTES_MAX"])
def test_a_transaction_beyond_the_limits_of_one_step_is_reported_instead(limit: str, monkeypatch) -> None:
    monkeypatch.setattr(f"everwrite.server.replication.protocol.catchup.lookahead.{limit}", 10)
    bank, a, b = edit_behind_cut(1, 1)
    bank.tears_if_reported = True
    a.execute(("SET", "other", "0" * 2000), ("APPEND", "other", "0"))
    bank.run(0.1)
    b.execute(("SET", "other", "0"))
    fill_between_accounts(a, rounds=5)
    a.transfer(b"x", b"y", 10)
    bank.set_delay("a", "b", 0.02)
    bank.reaches("b", a, 20.0)
    assert (b.balances(), b.was_torn, b.partial(GRACE_SECONDS)) == ([-10, 10, 0, 0], True, ())


@pytest.mark.sample(slow=2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(100, 4))
def test_transactions_that_append_to_contended_strings_are_shown_whole(seed: int, monkeypatch) -> None:
    """Region a appends a number to a journal and stores it beside it, while the others write the journals too."""
    journals = [f"journal {number}" for number in range(3)]

    def checked_call(node: BankNode, name: str, *arguments: object) -> None:
        call(node, name, *arguments)
        for key in () if node.name.startswith("a") else journals:
            if last := re.search(rb"<(\d+)>(\.*)$", node.db.get(key.encode()) or b""):
                stored = int(node.db.get(f"last of {key}".encode()) or 0)
                assert int(last[1]) == stored or (last[2] and int(last[1]) < stored), f"torn: {last[0]}, {stored}"

    call, rng = BankNode.call, random.Random(seed)
    monkeypatch.setattr(BankNode, "call", checked_call)
    bank = Bank(*[(1, 1), (1, 3), (1, 1, 1), (3, 3)][seed % 4], seed=seed)
    a, others = bank.all[0], [node for node in bank.all if not node.name.startswith("a")]
    a.execute(*[("SET", key, "." * 2000) for key in journals])
    for number in range(1, 100):
        key = rng.choice(journals)
        a.execute(("MULTI",), ("APPEND", key, f"<{number}>"), ("SET", f"last of {key}", number), ("EXEC",))
        a.call("local_write")
        if rng.random() < 0.3:
            writer = rng.choice(others)
            writer.execute(rng.choice([("APPEND", rng.choice(journals), "."), ("SET", key, "." * 2000)]))
            writer.call("local_write")
        if rng.random() < 0.1:
            bank.set_delay("a", "b", rng.choice([0.005, 0.02, 0.1]))
        bank.run(rng.choice([0.002, 0.01, 0.05]))
    bank.run_until(lambda: len({node.db.digest() for node in bank.all}) == 1, seconds=5.0)
    assert any(node.db.stats()["pulls"] for node in others)
    assert [errors(node) for node in bank.all] == [{}] * len(bank.all), [errors(node) for node in bank.all]


@pytest.mark.slow
def test_states_that_are_joined_without_their_log_are_reported_until_it_arrives(monkeypatch) -> None:
    monkeypatch.setattr(Backfills, "_relayable", lambda *_: frozenset())
    monkeypatch.setattr(TopologyView, "may_help", lambda *_: False)
    bank = Bank(1, 1, 1)
    a, _, c = bank.all
    bank.set_delay("a", "c", None)
    a.transfer(b"x", b"y", 10)
    a.halt()
    positions = a.db.transaction_positions()
    bank.run_until(lambda: c.replicator.admits_states(bank.now, positions)[0], seconds=20.0)
    bank.run(1.0)
    assert c.partial() == ("a",)
    bank.set_delay("a", "c", 0.02)
    a.boot()
    bank.run_until(lambda: not c.partial(), seconds=20.0)
    assert c.balances() == [-10, 10, 0, 0]


@pytest.mark.slow
def test_a_log_that_pauses_for_a_pull_is_waited_for(monkeypatch) -> None:
    monkeypatch.setattr(Backfills, "_relayable", lambda *_: frozenset())
    monkeypatch.setattr(TopologyView, "may_help", lambda *_: False)
    monkeypatch.setattr("everwrite.server.replication.replicator.state_gate.UNAVAILABLE_SECONDS", 2.0)
    bank = Bank(1, 1, 1)
    a, b, c = bank.all
    a.db[b"large"] = random.Random(1).randbytes(300_000)
    a.call("local_write")
    bank.run(1.0)
    bank.bytes_per_second = 50_000
    c.db[b"large"] = b"concurrent"
    a.append("large", "more")
    a.transfer(b"x", b"y", 10)
    bank.reaches("b", a, 1.0)
    b.transfer(b"x", b"z", 1)
    positions, began = a.db.transaction_positions(), bank.now
    bank.run_until(lambda: c.replicator.admits_states(bank.now, positions)[0], seconds=30.0)
    bank.reaches("c", b, 5.0)
    assert (bank.now - began > 4, c.count("dependency_waivers"), c.balances()) == (True, 0, [-11, 10, 1, 0])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 3))
def test_a_bank_that_moves_between_regions_keeps_its_total(seed: int) -> None:
    rng = random.Random(seed)
    sizes = rng.choice([(1, 1, 1), (1, 1, 1, 1), (3, 3), (3, 1, 3), (2, 3, 1)])
    bank = Bank(*sizes, seed=seed, fragment=True, topology=rng.choice(["mesh", "mesh", "hub: b"]))
    written: dict[int, int] = {}
    for _ in range(120):
        one, other = rng.sample(bank.all, 2)
        match rng.randrange(16):
            case 0 | 1:
                bank.set_delay(one.name, other.name, rng.choice([None, 0.001, 0.05, 0.4]))
            case 2 if one.name[0] != other.name[0]:
                bank.set_delay(one.name[0], other.name[0], rng.choice([None, 0.02]))
            case 3:
                bank.break_connections(one.name, other.name)
            case 4 if sizes[0] == 1:
                one.replicator.filling.repair(dry_run=False, thorough=False)
                one.call("part_changed")
        # Only a node that has every transfer may add one: concurrent ones would merge key by key.
        writer = rng.choice([n for n in bank.all if all(n.db.applied.get(o, 0) >= at for o, at in written.items())])
        source, target = rng.sample(ACCOUNTS, 2)
        writer.transfer(source, target, rng.randrange(1, 1000))
        written[writer.db.origin] = writer.db.last_timestamp
        bank.run(rng.choice([0.002, 0.03, 0.03, 0.4]))
    bank.delays.clear()
    bank.run_until(lambda: all(node.balances() == writer.balances() for node in bank.all), seconds=30.0)
    assert not any("illegal_message" in errors(node) for node in bank.all)


def test_a_sender_that_refuses_backfills_is_not_blocked_for_good(monkeypatch) -> None:
    monkeypatch.setattr(Backfills, "_relayable", lambda *_: frozenset())
    bank = Bank(1, 1, 1)
    a, b, c = bank.all
    bank.set_delay("a", "c", None)
    for node, region in ((a, "b"), (b, "c")):
        node.db[b"k"] = node.name.encode()
        node.call("local_write")
        bank.reaches(region, node, 3.0)
    assert (c.db[b"k"], c.count("dependency_waivers"), b.count("backfills")) == (b"b0", 1, 0)


@pytest.mark.parametrize("sizes", [(3,), pytest.param((3, 1), marks=pytest.mark.slow)])
def test_a_quorum_read_waits_for_a_transaction_of_its_own_region(sizes: tuple[int, ...]) -> None:
    bank = Bank(*sizes)
    writer, reader, holder = bank.of("a")
    bank.delays[frozenset((writer.name, reader.name))] = 0.1
    writer.transfer(b"x", b"y", 10)
    bank.run_until(lambda: holder.balances()[0] == -10, seconds=0.05)
    question = reader.db.question([b"x"])
    reader.perform(reader.replicator.ask(bank.now, question, 1, bank.now + 5.0, (holder.identity.node,))[1])
    bank.run_until(lambda: reader.count("answers") == 1, seconds=0.2)
    assert reader.balances()[:2] == [-10, 10]


@pytest.mark.parametrize("sizes", [(3,), pytest.param((3, 1), marks=pytest.mark.slow)])
def test_a_quorum_read_does_not_wait_for_the_backlog_of_a_live_neighbour(sizes: tuple[int, ...]) -> None:
    bank = Bank(*sizes)
    writer, reader, holder = bank.of("a")
    [link] = [peer.sender for peer in writer.replicator.peers if peer.node == reader.identity.node]
    link.unacked_bytes += link.settings.window_bytes  # heartbeats pass a full window
    with writer.db.batch() as batch:
        batch.put(b"first", b"1")
        batch.put(b"second", b"2")
    writer.call("local_write")
    bank.run_until(lambda: b"first" in holder.db, seconds=0.05)
    question = reader.db.question([b"first"])
    reader.perform(reader.replicator.ask(bank.now, question, 1, bank.now + 5.0, (holder.identity.node,))[1])
    bank.run_until(lambda: reader.count("answers") == 1, seconds=1.0)
    assert (b"first" in reader.db, b"second" in reader.db) == (True, False)
