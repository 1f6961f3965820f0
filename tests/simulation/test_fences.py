"""Failovers on real stores and ownership tables, with logs and key states delivered in random order.

Nothing that the owner receives may change what it shows, and in the end every region shows the same.
"""

from __future__ import annotations

import random
from contextlib import closing, suppress
from itertools import permutations

import msgspec
import pytest

from everwrite.bindings.contents import read_content
from everwrite.bindings.late_writes import written_after
from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import LATE_MARK
from everwrite.crdt.need import Held, Need
from everwrite.errors import NotAnIntegerError, Unavailable, WrongTypeError
from everwrite.replica.fences import Fences, refuse_late_states
from everwrite.replica.updated_keys import logged_keys
from everwrite.server.commands.handlers import overriding
from everwrite.server.commands.handlers.overriding import Override, late_values, override_key, scratch_store
from everwrite.server.replication.protocol.reports import OriginEntry
from everwrite.server.requests.homes.home_table import HomeTable
from tests.support.kinds import SAMPLES
from tests.support.sampling import seeds
from tests.support.stores import join_state, open_store, replayed

PREFIX = b"jobs:"
RECORDS = LATE_MARK + bytes(9)
KEYS = {PREFIX + kind.encode(): kind for kind in SAMPLES}


class Region:
    def __init__(self, name, number):
        self.name, self.store = name, open_store(number)
        self.store.system_set(b"origin/%016x" % self.store.origin, msgspec.msgpack.encode(OriginEntry(name, name)))
        self.table = HomeTable(self.store, name, {PREFIX: "a"})
        self.fences = Fences(self.store, lambda: None)

    def content(self):
        return {key: read_content(self.store, key, siblings=True) for key in KEYS}

    def receive(self, sender, changes=1000):
        """Apply a batch of the sender's own log. Returns whether there was one."""
        sender.store.commit()
        with closing(sender.store.open_stream(self.store.applied, {sender.store.store_id})) as stream:
            if (batch := stream.next_batch(changes)) is None:
                return False
        while isinstance(need := self.store.apply_batch(batch), Need):
            self.store.supply_state(need, sender.store.key_state(need.namespace_key))
        assert need is None or isinstance(need, Held)
        return True


class World:
    """Four regions, of which `a` owns the prefix at first."""

    def __init__(self):
        self.regions = [Region(name, number) for number, name in enumerate("abcd", 1)]
        self.owner = self.regions[0]
        self.settle()

    def fail_over(self, successor, voters):
        former, self.owner = self.owner, successor
        begun = successor.table.begin(PREFIX, successor.name, 0, fenced=True)
        self.move = successor.table.complete(begun, merge(*(each.store.applied for each in (successor, *voters))))
        for region in self.regions:
            region.table.take(self.move)
            region.fences.configure(*region.table.guards)
        while any(at > successor.store.applied.get(origin, 0) for origin, at in self.move.cut.items()):
            for sender in self.regions:
                if sender is not successor:
                    successor.receive(sender, 1)
        for witness in {successor, *voters} - {former}:
            for key in logged_keys(witness.store, dict.fromkeys(witness.store.applied, 0) | self.move.cut, 0):
                if late := witness.fences.late_in(witness.store.key_state(b"\2" + key)):
                    override_key(successor.store, key, Override(late, self.move.cut, RECORDS + key, adopts=True))

    def judge(self, region):
        ends = {each.store.origin: each.store.last_timestamp for each in self.regions}
        for key in sorted({write.key for write in region.fences.pending}):
            writes = [write for write in region.fences.pending if write.key == key]
            overridden = override_key(self.owner.store, key, Override(writes, self.move.cut, RECORDS + key, ends))
            region.store.join_states(region.fences.decide(writes, overridden=overridden))

    def settle(self):
        while sum(receiver.receive(sender) for receiver, sender in permutations(self.regions, 2)):
            for region in self.regions:
                self.judge(region)

    def late(self, key):
        with scratch_store(self.owner.store) as scratch:
            fields = dict(read_content(self.owner.store, RECORDS + key).elements)
            return late_values(key, fields, self.move.cut, scratch)[1]


@pytest.fixture
def world():
    world = World()
    yield world
    for region in world.regions:
        region.fences.configure({}, ())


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
            match rng.choice(["log"] * 4 + ["state", "judge", "judge"]):
                case "log":
                    receiver.receive(sender, rng.randint(1, 8))
                case "state":
                    join_state(sender.store, receiver.store, rng.choice(keys))
                case "judge":
                    world.judge(receiver)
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
        region.fences.configure({}, ())
    for region in world.regions:
        for _ in range(8):
            write(rng, region.store, keys)
        world.settle()
    assert all(region.content() == world.owner.content() for region in world.regions)
    assert {region.store.digest() for region in world.regions} == {replayed(world.owner.store).digest()}


@pytest.mark.parametrize("seed", seeds(400, 6))
def test_late_writes_never_reach_the_owner_and_leave_no_trace(world, seed):
    storm(world, seed)


def test_the_storm_finds_an_owner_that_does_not_override(world, monkeypatch):
    monkeypatch.setattr(overriding, "override", lambda *_: None)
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
    rewritten, override = [], overriding.override
    monkeypatch.setattr(overriding, "override", lambda *args: (rewritten.append(args[1]), override(*args)))
    world.fail_over(b, [c])
    for number in range(20):
        a.store.sequence(PREFIX + b"queue").append(b"%d" % number)
    while b.receive(a, 1):
        world.judge(b)
    assert (rewritten, len(world.late(PREFIX + b"queue"))) == ([PREFIX + b"queue"] * 2, 20)
