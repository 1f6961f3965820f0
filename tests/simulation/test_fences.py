"""Failovers on real stores and ownership tables, with logs and key states delivered in random order.

Nothing that the owner receives may change what it shows, and in the end every region shows the same.
"""

from __future__ import annotations

import random
from contextlib import closing, suppress
from itertools import permutations, product
from types import SimpleNamespace

import msgspec
import pytest
import trio

from everwrite.bindings.contents import read_content
from everwrite.bindings.late_writes import written_after
from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import LATE_MARK
from everwrite.crdt.need import Need
from everwrite.crdt.stability import announcement_name, encode_announcement
from everwrite.documents import operations
from everwrite.errors import GapError, NotAnIntegerError, Unavailable, WrongTypeError
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.log.updated_keys import logged_keys
from everwrite.replica.receiving.fences import Fences, refuse_late_states
from everwrite.server.commands.handlers.internal import overriding
from everwrite.server.commands.handlers.internal.overriding import Override, late_values, override_key, scratch_store
from everwrite.server.control.database_moves.late_writes import LateWrites
from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.replication.protocol.reports import OriginEntry
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.requests.homes.fence_guard import FenceGuard
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import complete
from tests.support.documents import run
from tests.support.kinds import SAMPLES
from tests.support.native import field_expire_at
from tests.support.sampling import seeds
from tests.support.stores import collect_garbage, join_state, open_store, replayed

PREFIX = b"jobs:"
RECORDS = LATE_MARK + bytes(9)
KEYS = {PREFIX + kind.encode(): kind for kind in SAMPLES}


class Region:
    def __init__(self, name, number):
        self.name, self.store = name, open_store(number)
        self.store.system_set(b"origin/%016x" % self.store.origin, msgspec.msgpack.encode(OriginEntry(name, name)))
        self.table = HomeTable(self.store, name, {PREFIX: "a"})
        self.fences = Fences(self.store)

    def refresh(self):
        self.table.refresh()
        self.fences.configure(self.table.guards)

    def content(self):
        return {key: read_content(self.store, key, siblings=True) for key in KEYS}

    def receive(self, sender, changes=1000):
        """Apply a batch of the sender's own log. Returns whether there was one."""
        sender.store.commit()
        with closing(sender.store.open_stream(self.store.applied, {sender.store.store_id})) as stream:
            if (batch := stream.next_batch(changes)) is None:
                return False
        try:
            while isinstance(need := self.store.apply_batch(batch), Need):
                self.store.supply_state(need, sender.store.key_state(need.namespace_key))
        except GapError:
            return False
        return True


class World:
    """Four regions, of which `a` owns the prefix at first."""

    def __init__(self):
        self.regions = [Region(name, number) for number, name in enumerate("abcd", 1)]
        self.owner, self.cursors = self.regions[0], {}
        self.move = self.owner.table.newest(PREFIX)
        self.settle()

    def fail_over(self, successor, voters):
        former, self.owner = self.owner, successor
        begun = successor.table.begin(PREFIX, successor.name, 0, fenced=True)
        self.move = complete(begun, merge(*(each.store.applied for each in (successor, *voters))))
        for region in self.regions:
            region.table.take(self.move)
            region.refresh()
        successor.fences = Fences(successor.store, lambda _key, _origin: self.merges)
        successor.refresh()
        self.merges = True
        while any(at > successor.store.applied.get(origin, 0) for origin, at in self.move.cut.items()):
            for sender in self.regions:
                if sender is not successor:
                    successor.receive(sender, 1)
        self.merges, fence = False, self.move.fences[-1]
        for witness in [each for each in (successor, *voters) if each is not former]:
            for key in logged_keys(witness.store, dict.fromkeys(witness.store.applied, 0) | self.move.cut, 0):
                if late := witness.fences.late_in(witness.store.key_state(b"\2" + key), (PREFIX, fence.epoch)):
                    override_key(successor.store, key, Override(late, self.move.cut, RECORDS + key, adopts=True))
        for region in self.regions:
            region.table.mark(self.move, fence, "adopted", {})
            region.refresh()

    def override(self, key, writes, positions):
        """Take one step. Returns whether it was the last."""
        cursor = self.cursors.pop(name := (self.owner, key, str(positions)), b"")
        asked = Override(writes, self.move.cut, RECORDS + key, positions, cursor=cursor)
        if isinstance(reply := override_key(self.owner.store, key, asked), bytes):
            self.cursors[name] = reply
        return name not in self.cursors

    def advance_repairs(self, region):
        for key in filter(region.fences.is_tainted, KEYS):
            self.override(key, region.fences.late_in(region.store.key_state(b"\2" + key)), region.fences.taint_of(key))

    def repair(self, region, fence):
        async def send(late):
            for key, positions in late.positions.items():
                while not self.override(key, [each for each in late.writes if each.key == key], positions):
                    pass
            return []

        late = LateWrites(region.store, region.fences, (PREFIX, fence.epoch), send)
        trio.run(late.repair, [], fence.cut, region.table.stores_of(fence.region))

    def replicate(self):
        while sum(receiver.receive(sender) for receiver, sender in permutations(self.regions, 2)):
            pass

    def settle(self):
        for region, fence in product(self.regions, self.move.fences):
            if region.fences.is_passed(region.store.applied):
                self.repair(region, fence)
        self.replicate()
        for _ in range(200):
            if tainted := [region for region in self.regions if any(map(region.fences.is_tainted, KEYS))]:
                self.advance_repairs(tainted[0])
                self.replicate()
            else:
                return
        raise AssertionError("late writes remain")

    def late(self, key, part=1):
        with scratch_store(self.owner.store) as scratch, scratch_store(self.owner.store) as original:
            fields = dict(read_content(self.owner.store, RECORDS + key).elements)
            return late_values(key, fields, self.move.cut, scratch, original)[part]


@pytest.fixture
def world():
    world = World()
    yield world
    for region in world.regions:
        region.fences.configure({})


def write(rng, store, keys):
    key, number = rng.choice(keys), rng.randint(1, 9)
    with suppress(WrongTypeError, NotAnIntegerError, IndexError):
        match rng.choice(["own"] * 6 + ["delete", "set", "expire", "persist", "pop", "global"]):
            case "own":
                SAMPLES[KEYS[key]].write(store, key, number)
            case "delete":
                store.delete(key)
            case "set":
                store[key] = b"%d" % number
            case "expire":
                store.expire(key, 1000 * number)
            case "persist":
                store.persist(key)
            case "pop":
                store.sequence(key).pop()
            case "global":
                store.counter(b"visits").increment()
                return 1
    return 0


def storm(world, seed):
    rng, writers, visits = random.Random(seed), [world.owner], 0
    keys = rng.sample(sorted(KEYS), 4)
    for region in world.regions if seed % 3 == 2 else ():
        region.store.set_policies({PREFIX: "delete-wins"})
    for successor in (*world.regions[1:3], None):
        for _ in range(60):
            receiver, sender = rng.sample(world.regions, 2)
            visits += write(rng, rng.choice(writers).store, keys)
            shown = world.owner.content()
            match rng.choice(["log"] * 4 + ["state", "repair", "repair"]):
                case "log":
                    receiver.receive(sender, rng.randint(1, 8))
                case "state":
                    join_state(sender.store, receiver.store, rng.choice(keys))
                case "repair":
                    world.advance_repairs(receiver)
            assert world.owner.content() == shown, "a late write has changed the owner's keys"
        if successor:
            world.fail_over(successor, [each for each in world.regions if each is not world.owner])
            writers.append(successor)
    world.settle()
    for region in world.regions:
        assert region.content() == shown, f"{region.name} shows late writes"
        assert (region.store.counter(b"visits").value, region.store.verify().ok) == (visits, True)
        assert not any(map(region.fences.is_tainted, keys))
    # The former owners count on from the repaired totals.
    for region in world.regions:
        region.fences.configure({})
    for region in world.regions:
        for _ in range(8):
            write(rng, region.store, keys)
        world.settle()
    assert all(region.content() == world.owner.content() for region in world.regions)
    assert {region.store.digest() for region in world.regions} == {replayed(world.owner.store).digest()}


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(400, 6))
def test_late_writes_never_reach_the_owner_and_leave_no_trace(world, seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(overriding, "PAGE_BYTES", 0)
    storm(world, seed)


def test_the_storm_finds_an_owner_that_does_not_override(world, monkeypatch):
    monkeypatch.setattr(overriding, "override_page", lambda *_: None)
    with pytest.raises(AssertionError, match="late write"):
        storm(world, 0)


def test_late_values_are_those_of_the_former_owners_history(world):
    a, b, c, _ = world.regions
    for number, region in enumerate((a, a, b), 1):
        for key, kind in KEYS.items():
            SAMPLES[kind].write(region.store, key, number)
        region.store[PREFIX + b"plain"] = b"%d" % number
        if number == 1:
            world.settle()
            world.fail_over(b, [c])
    expected = {key: written_after(a.store, key, world.move.cut) for key in (*KEYS, PREFIX + b"plain")}
    world.settle()
    assert {key: world.late(key) for key in expected} == expected
    assert (expected[PREFIX + b"string"], expected[PREFIX + b"plain"]) == (((b"", b"3"),), ((b"", b"2"),))


@pytest.mark.parametrize("arrival", ["log", "state"])
def test_late_deletes_of_every_type_are_listed(world, arrival):
    a, b, c, _ = world.regions
    for key, kind in KEYS.items():
        SAMPLES[kind].write(a.store, key, 1)
    world.settle()
    expected = {key: (read_content(a.store, key).kind, (), written_after(a.store, key, {})) for key in KEYS}
    world.fail_over(b, [c])
    for key in KEYS:
        a.store.delete(key)
    if arrival == "state":
        world.advance_repairs(a)
        world.replicate()
    else:
        world.settle()
    assert {key: tuple(world.late(key, part) for part in (0, 1, 3)) for key in KEYS} == expected
    assert all(removed for _, _, removed in expected.values())


def test_late_removals_of_elements_are_listed_but_not_overwrites(world, monkeypatch):
    a, b, c, _ = world.regions
    fields, queue, document, large = (PREFIX + name for name in (b"map", b"sequence", b"json", b"set"))
    a.store.map(fields).update({b"kept": b"1", b"changed": b"2", b"removed": b"3"})
    a.store.sequence(queue).extend([b"waiting", b"popped"])
    run(a.store, operations.put, "$", {"kept": 1, "changed": [2], "removed": {"x": 3}}, key=document)
    a.store.set(large).add(*(b"%d" % number for number in range(100)))
    world.settle()
    world.fail_over(b, [c])
    a.store.map(fields)[b"changed"] = b"late"
    del a.store.map(fields)[b"removed"]
    a.store.sequence(queue).pop()
    run(a.store, operations.put, "$.changed", "late", key=document)
    run(a.store, operations.delete, "$.removed", key=document)
    a.store.set(large).remove(b"7")
    monkeypatch.setattr(overriding, "KEPT_ELEMENTS_MAX", 99)
    world.settle()
    assert (world.late(fields, 3), [value for _, value in world.late(queue, 3)]) == (((b"removed", b"3"),), [b"popped"])
    assert (world.late(document, 3), world.late(large, 3)) == (((b'$["removed"]', b'{"x":3}'),), None)


def test_a_state_that_a_voter_has_acknowledged_survives_and_a_later_one_is_refused(world):
    a, b, c, _ = world.regions
    counter = a.store.counter(key := PREFIX + b"string")
    counter.increment(100)
    join_state(a.store, c.store, key)
    world.fail_over(b, [c])
    assert b.store[key] == b"100"
    world.settle()
    assert world.late(key) == ()
    counter.increment()
    assert a.fences.is_tainted(key)
    with pytest.raises(Unavailable, match="former home"):
        refuse_late_states(c.store, [a.store.key_state(b"\2" + key)])
    world.settle()
    assert [region.store[key] for region in world.regions] == [b"100"] * 4


def test_the_repair_does_not_grow_with_the_data_or_with_the_batches(world, monkeypatch):
    a, b, c, _ = world.regions
    for number in range(500):
        a.store[PREFIX + b"%d" % number] = b"replicated"
    world.settle()
    rewritten, override = [], overriding.override_page
    monkeypatch.setattr(overriding, "override_page", lambda *args: rewritten.append(args[1]) or override(*args))
    world.fail_over(b, [c])
    for number in range(600):
        a.store.sequence(PREFIX + b"queue").append(b"%d" % number)
    world.settle()
    assert (rewritten, len(world.late(PREFIX + b"queue"))) == ([PREFIX + b"queue"], 600)


def test_the_rest_of_the_log_waits_for_no_repair_and_a_torn_transaction_is_reported(world):
    a, b, c, d = world.regions
    a.store[stock := PREFIX + b"string"] = b"1"
    world.settle()
    world.fail_over(b, [c])
    with a.store.batch() as batch:
        batch.delete(stock)
        batch[b"order"] = b"placed"
    a.store[b"login"] = b"later"
    world.replicate()
    for each in (b, c, d):
        assert [each.store[key] for key in (stock, b"order", b"login")] == [b"1", b"placed", b"later"]
    world.settle()
    assert (a.store[stock], world.late(stock), world.late(stock, 2)) == (b"1", (), [b"order"])


@pytest.mark.parametrize("arrival", ["pull", "resync", "fill"])
def test_a_replica_that_lacks_the_cut_takes_no_late_state_in_its_place(world, arrival):
    a, b, c, d = world.regions
    b.store.set(key := PREFIX + b"set").add(b"removed", b"kept")
    a.receive(b)
    a.store.set(key).remove(b"removed")
    b.receive(a)
    world.fail_over(b, [c])
    a.store.set(key).add(b"late")
    if arrival == "pull":
        assert not d.receive(a)
    elif arrival == "resync":
        with pytest.raises(GapError):
            [*map(d.store.apply_batch, a.store.resync_batches(d.store.applied))]
    else:
        d.store.mark_unfilled(b"\1", 0)
        join_state(a.store, d.store, key)
    assert key not in d.store
    world.settle()
    assert [{*each.store.set(key)} for each in world.regions] == [{b"kept"}] * 4


@pytest.mark.parametrize("arrival", ["log", "resync"])
def test_a_replica_that_has_missed_the_move_back_skips_only_the_late_writes(world, arrival):
    a, b, c, d = world.regions
    world.fail_over(b, [c])
    a.store[PREFIX + b"late"] = b"1"
    a.table.end_fences(world.move, world.move.fences)
    a.store[PREFIX + b"valid"] = b"2"
    if arrival == "log":
        d.receive(a)
    else:
        [*map(d.store.apply_batch, a.store.resync_batches(d.store.applied))]
    assert [*d.store] == [PREFIX + b"valid"]


@pytest.mark.parametrize("has_marked", [False, True])
def test_a_new_store_can_resync_after_the_horizon_has_passed_a_closed_fence(world, has_marked):
    a, b, c, _ = world.regions
    a.store[key := PREFIX + b"string"] = b"kept"
    world.settle()
    world.fail_over(b, [c])
    a.store[b"global"] = b"beyond the cut"
    [fence] = world.move.fences
    b.table.mark(world.move, fence, "closed", dict(b.store.applied))
    collect_garbage(*(each.store for each in world.regions))
    world.regions.append(new := Region("e", 5))
    # The states of system entries tell it of the fence long before the claim brings positions and horizon.
    *states, _ = b.store.resync_batches({})
    [*map(new.store.apply_batch, states)]
    if has_marked:
        new.table.mark(world.move, fence, "repaired", {}, new.store.store_id)
    new.refresh()
    assert not new.fences.is_tainted(key)
    [*map(new.store.apply_batch, b.store.resync_batches({}))]
    assert new.store[key] == b"kept"


def collect_and_announce(*members):
    collect_garbage(*(stores := [each.store for each in members]))
    for store in stores:
        announcement = encode_announcement([each.store_id for each in stores], store.horizon)
        store.system_set(announcement_name(store.store_id), announcement)


def copy_entries(source, target):
    """Apply a resync of no partition, without its claim."""
    *states, _ = source.store.resync_batches({}, None, bytes(2), 4)
    [*map(target.store.apply_batch, states)]
    target.refresh()


def add_node(world, neighbour):
    world.regions.append(new := Region(neighbour.name, 5))
    new.store.mark_unfilled(b"\1", 0)
    new.table.is_sharded = lambda _region: True
    copy_entries(neighbour, new)
    return new


def fill(source, target):
    asking = Initiator(target.store, thorough=True, on_horizon=FillHorizon(target.store).raise_to)
    answering, message = Responder(source.store), asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))
    target.refresh()


@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_new_node_does_not_lower_a_cut_below_the_horizon(world, is_inherited):
    a, b, c, _ = world.regions
    a.store[key := PREFIX + b"string"] = b"kept"
    collect_and_announce(*world.regions)
    if is_inherited:
        world.fail_over(b, [c])
    new = add_node(world, b)
    cut = new.table.cut_from("b", {"old": b.store.applied, "new": new.store.applied}, "b")
    new.table.take(move := complete(new.table.begin(PREFIX, "b", 0, fenced=True), cut))
    new.table.mark(move, move.fences[0], "adopted", {})
    new.refresh()
    fill(b, new)
    assert (new.store.get(key), new.fences.is_tainted(key), new.table.home_of(key)) == (b"kept", False, None)


@pytest.mark.parametrize("is_stable", [False, True])
def test_a_filled_node_needs_no_log_for_the_stable_part_of_a_cut(world, is_stable):
    _, b, _, d = world.regions
    collect_and_announce(*world.regions)
    d.store[b"global"] = b"of a region that goes down"
    b.receive(d)
    b.table.take(complete(b.table.begin(PREFIX, "b", 0, fenced=False), {d.store.origin: d.store.last_timestamp}))
    if is_stable:
        collect_and_announce(*world.regions)
    # It has not counted the region.
    b.store.system_set(announcement_name(d.store.store_id), encode_announcement([d.store.store_id], d.store.applied))
    new = add_node(world, b)
    assert new.table.home_of(PREFIX) == "b"
    fill(b, new)
    assert new.table.home_of(PREFIX) == (None if is_stable else "b")


def test_a_repaired_store_can_resync_after_it_was_out_of_the_ring(world):
    a, b, c, d = world.regions
    world.fail_over(b, [c])
    [fence] = world.move.fences
    d.table.mark(world.move, fence, "repaired", {}, d.store.store_id)
    world.replicate()
    b.store[key := PREFIX + b"string"] = b"new"
    b.table.mark(world.move, fence, "closed", dict(b.store.applied))
    b.store.system_set(b"origin/%016x" % c.store.origin, msgspec.msgpack.encode(OriginEntry("d", "neighbour")))
    collect_and_announce(a, b, c)
    copy_entries(b, d)
    [*map(d.store.apply_batch, b.store.resync_batches(d.store.applied))]
    assert d.store[key] == b"new"


def test_a_store_that_took_part_keeps_a_fence_until_it_has_the_overrides(world):
    _, b, c, d = world.regions
    world.fail_over(b, [c])
    [fence] = world.move.fences
    d.table.mark(world.move, fence, "repaired", {}, d.store.store_id)
    c.receive(d)
    c.table.mark(world.move, fence, "closed", {b.store.origin: b.store.applied[b.store.origin]})
    d.receive(c)
    assert d.table.open_fences(world.move) == [fence]
    d.receive(b)
    assert d.table.open_fences(world.move) == []


@pytest.mark.parametrize("policy", ["lww", "delete-wins"])
def test_a_large_key_is_repaired_in_steps_while_clients_write_it(world, monkeypatch, policy):
    a, b, c, _ = world.regions
    for each in world.regions:
        each.store.set_policies({PREFIX: policy})
    expected = {b"%03d" % number: b"old" for number in range(100)}
    a.store.map(key := PREFIX + b"map").update(expected)
    world.settle()
    world.fail_over(b, [c])
    a.store.delete(key)
    a.store.map(key)[b"late"] = b"1"
    monkeypatch.setattr(overriding, "PAGE_BYTES", 200)
    for number in range(5):
        world.advance_repairs(a)
        b.store.map(key)[b"%03d" % (number * 20)] = expected[b"%03d" % (number * 20)] = b"new"
        world.replicate()
        assert (a.fences.is_tainted(key), dict(c.store.map(key))) == (True, expected)
    world.settle()
    join_state(a.store, b.store, key)
    assert [dict(each.store.map(key)) for each in world.regions] == [expected] * 4


@pytest.mark.parametrize("kind", ["set", "map", "sorted set", "sequence", "stream"])
def test_an_override_ends_and_keeps_the_writes_of_another_origin_between_all_its_pages(world, monkeypatch, kind):
    a, b, c, _ = world.regions
    key, sample = PREFIX + kind.encode(), SAMPLES[kind]
    for each in world.regions:
        each.store.set_policies({PREFIX: "delete-wins"})
    for number in range(100, 160):
        sample.write(a.store, key, number)
    world.settle()
    world.fail_over(b, [c])
    a.store.delete(key)
    monkeypatch.setattr(overriding, "PAGE_BYTES", 300)
    for step in range(1, 40):
        sample.write(c.store, key, step)
        if kind == "map":
            assert field_expire_at(c.store, key, b"own %d" % (100 + step), c.store.wall_ms() + 10**6)
        world.replicate()
        expected = b.content()
        world.advance_repairs(a)
        world.replicate()
        if not world.cursors:
            break
    assert (step > 2, a.fences.is_tainted(key)) == (True, False)
    assert [each.content() for each in world.regions] == [expected] * 4


@pytest.mark.soak
def test_a_key_of_over_a_million_elements_is_repaired(world):
    a, b = world.regions = world.regions[:2]
    for first in range(0, 1_010_000, 10_000):
        a.store.set(key := PREFIX + b"set").add(*(b"%07d" % number for number in range(first, first + 10_000)))
    world.settle()
    world.fail_over(b, [])
    a.store.set(key).remove(b"0500000")
    a.store.set(key).add(b"late")
    world.settle()
    assert (len(a.store.set(key)), b"late" in a.store.set(key), world.late(key)) == (
        1_010_000,
        False,
        ((b"late", b""),),
    )
    assert a.store.digest() == b.store.digest()


def guard_of(region, leads):
    """The guard of a node that leads all keys or none, with a function that changes that."""

    def lead(leads):
        leadership.shown = LeadersChanged(True, tenure=int(leads), leading=int(leads))
        for watcher in leadership.tenure_watchers:
            watcher(())

    leadership = SimpleNamespace(leader_of=lambda _: "own" if leadership.shown.leading else "other", tenure_watchers=[])
    lead(leads)
    node = SimpleNamespace(
        node="own", region=region.name, table=region.table, followers=[], leadership=leadership,
        partition_of=lambda _key: 0, partition_bits=0, refresh=region.table.refresh,
    )  # fmt: skip
    return FenceGuard(region.store, *[node] * 3), lead


@pytest.mark.parametrize(("leads", "has_cut"), [*product([False, True], repeat=2)])
def test_only_a_leader_that_lacks_the_cut_joins_a_tainted_state_and_then_does_not_serve(world, leads, has_cut):
    _, b, _, d = world.regions
    d.store[b"global"] = b"of a store that retires"
    cut = merge(b.store.applied, {} if has_cut else d.store.applied)
    b.table.take(move := complete(b.table.begin(PREFIX, "b", 0, fenced=True), cut))
    b.table.mark(move, move.fences[0], "adopted", {})
    (guard, _), joins = guard_of(b, leads), leads and not has_cut
    assert guard._must_join(key := PREFIX + b"string", 0) == joins
    b.receive(d)
    b.table.refresh()
    # The late write has come in a state, so the applied vector does not show it.
    assert (guard.holds_horizon(), guard.may_lead(), b.table.home_of(key) is None) == (False, not joins, not joins)


def test_a_leader_serves_with_late_writes_only_if_it_has_led_since_before_their_adoption(world):
    a, b, _, _ = world.regions
    b.table.take(move := complete(b.table.begin(PREFIX, "b", 0, fenced=True), b.store.applied))
    guard, lead = guard_of(b, leads=True)
    a.store[key := PREFIX + b"string"] = b"late"
    b.receive(a)
    b.table.mark(move, move.fences[0], "adopted", {})
    b.table.refresh()
    assert (guard.may_lead(), b.table.home_of(key)) == (True, None)
    lead(False)
    assert (guard.may_lead(), b.table.home_of(key)) == (False, None)
    lead(True)
    assert (b.table.home_of(key), "late writes" in b.table.obstacle([key])) == ("b", True)
    b.table.mark(move, move.fences[0], "merged", {})
    b.table.refresh()
    assert (guard.may_lead(), b.table.home_of(key)) == (True, None)
