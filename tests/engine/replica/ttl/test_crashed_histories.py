"""Stores that meet in a random order, and crash in between, show what the reference model of expiry does."""

from itertools import count
from math import inf
from random import Random

import pytest

from everwrite.bindings import access
from everwrite.reconcile import Initiator, Responder
from tests.engine.replica.ttl.test_lifetime_records import NOW_MS, resync
from tests.reference.lifetimes import Replica, View
from tests.support import native
from tests.support.native import MemoryFiles
from tests.support.sampling import seed_range, sized
from tests.support.stores import collect_garbage, exchange, hide_ended_lifetimes, open_store, send_changes

KEYS = [b"%d" % number for number in range(sized(100, 1000))]
UPDATES = (
    ("incrby k 1", "incrby k 100", "incrby k 10000", "set k 1000000"),
    ("sadd k x", "sadd k y", "sadd k @", "srem k x", "srem k @"),
    ("hset k f @", "hset k g@ 1", "hset k f 1", "hdel k f", "hdel k g@"),
)
COMMANDS = {
    "incrby": lambda db, key, amount: access.increment(db, key, int(amount)),
    "set": lambda db, key, value: db.put(key, value),
    "sadd": lambda db, key, member: access.set_add(db, key, [member]),
    "srem": lambda db, key, member: access.remove_elements(db, key, "set", [member]),
    "hset": lambda db, key, field, value: access.map_set(db, key, [field, value]),
    "hdel": lambda db, key, field: access.remove_elements(db, key, "map", [field]),
    "del": lambda db, key: db.delete(key),
    "pexpire": lambda db, key, milliseconds: native.expire_at(db, key, db.wall_ms() + int(milliseconds)),
    "persist": lambda db, key: db.kind(key) != "none" and db.persist(key),
}


def anti_entropy(sender, receiver):
    asking, answering = Initiator(receiver), Responder(sender)
    message = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))
    send_changes(sender, receiver)


class Region:
    """A store, and the model's replica of each key."""

    def __init__(self, number):
        self.number, self.files = number, MemoryFiles()
        self.db = open_store(number, files=self.files, now_ms=NOW_MS)
        self.db[b"hello"] = b""
        self.replicas = [Replica(self.db.origin) for _ in KEYS]

    def crash(self):
        now_ms = self.db.wall_ms()
        self.db.commit()
        self.files.crash("all")
        self.db = open_store(self.number, files=self.files, now_ms=now_ms)
        for replica in self.replicas:
            replica.region = self.db.origin

    def run(self, index, command, time):
        name, _, *words = command.split()
        COMMANDS[name](self.db, KEYS[index], *(word.encode() for word in words))
        # An embedded store does not delete what it has not seen.
        if name != "del" or View(self.replicas[index].updates, time[0]).writes:
            self.replicas[index].run(time, command)

    def learn(self, other):
        for mine, theirs in zip(self.replicas, other.replicas, strict=True):
            mine.updates |= theirs.updates

    def shown(self, key):
        kind, db = self.db.kind(key), self.db
        if kind == "none":
            return None, None
        if kind == "string":
            return db[key].decode(), db.why(key)["expires_at_ms"] or inf
        items = dict.fromkeys(db.set(key), b"") if kind == "set" else dict(db.map(key))
        return {name.decode(): value.decode() for name, value in items.items()}, db.why(key)["expires_at_ms"] or inf


def commands_of(draw, update):
    expire = f"pexpire k {draw.choice((15_050, 25_050, 1_000_050))}"
    return draw.choice([*[[update]] * 4, *[[update, expire]] * 2, [expire], ["persist k"], ["del k"]])


def commands_in_outage(draw, update, region):
    """The first region begins lifetime after lifetime. The others hear it, and now and then renew one.

    They remove nothing: unlike in the model, an archived run keeps its renewed TTL after a concurrent removal.
    """
    if region.number == 1:
        return [update, "pexpire k 8050"]
    write = [] if update.startswith(("srem", "hdel", "set")) else [update, "pexpire k 8050"]
    return draw.choice([*[[]] * 6, write, ["pexpire k 35050"], ["pexpire k 1000050"]])


def differences(seed, deliver, *, is_one_way=False):
    draw, sequence, now_ms = Random(seed), count(1), NOW_MS
    regions = [Region(number) for number in range(1, draw.choice((3, 4)))]
    exchange(*(each.db for each in regions))
    histories = [[] for _ in KEYS]

    def wait(milliseconds):
        nonlocal now_ms
        now_ms += milliseconds
        for each in regions:
            each.db.set_time(now_ms)
            hide_ended_lifetimes(each.db)

    for _ in range(30 if is_one_way else 8):
        wait(draw.choice((300, 10_000, 10_000)))
        for index, history in enumerate(histories):
            region, update = draw.choice(regions), draw.choice(UPDATES[index % len(UPDATES)])
            for command in commands_in_outage(draw, update, region) if is_one_way else commands_of(draw, update):
                region.run(index, command.replace("@", str(region.number)), (now_ms, 2 * next(sequence)))
                history.append(f"{now_ms - NOW_MS}:{region.number}({command})")
        wait(100)
        (sender, receiver), dice = draw.sample(regions, 2), draw.random()
        if is_one_way:
            sender, receiver, dice = regions[0], draw.choice(regions[1:]), dice / 3
        if dice < 0.5:
            deliver(sender.db, receiver.db)
            receiver.learn(sender)
            if deliver is anti_entropy:
                send_changes(receiver.db, sender.db)
                sender.learn(receiver)
        if 0.3 < dice < 0.7:
            receiver.crash()
        for history in histories:
            history.append(f"{sender.number}>{receiver.number}" * (dice < 0.5) + "!" * (0.3 < dice < 0.7))

    first, *others = regions
    for _ in range(2):  # the second round carries the ticks that the first has caused
        for other in others:
            deliver(other.db, first.db)
            first.learn(other)
        for other in others:
            deliver(first.db, other.db)
    assert len({each.db.digest() for each in regions}) == 1, f"seed {seed}"
    for _ in range(3):
        collect_garbage(*(each.db for each in regions))
    found = {}
    for key, replica, history in zip(KEYS, first.replicas, histories, strict=True):
        view = View(replica.updates, now_ms)
        expected = view.value(), view.deadline if view.shown else None
        if any(each.shown(key) != expected for each in regions):
            found[" ".join(filter(None, history))] = f"{first.shown(key)} instead of {expected}, seed {seed}"
    return found


@pytest.mark.slow
@pytest.mark.parametrize("deliver", [send_changes, resync, anti_entropy])
def test_the_engine_equals_the_model(deliver):
    for seed in seed_range(sized(2, 8)):
        assert differences(seed, deliver) == {}


@pytest.mark.slow
@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_the_engine_equals_the_model_over_a_one_way_link(deliver):
    for seed in seed_range(sized(2, 4)):
        assert differences(seed, deliver, is_one_way=True) == {}
