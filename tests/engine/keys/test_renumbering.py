"""Lists and JSON arrays whose positions reach their limit still take inserts."""

import struct

import pytest

from everwrite.crdt.batch import CHANGES, encode_batch
from everwrite.crdt.positions import renumbering
from everwrite.reconcile import sync
from tests.reference.positions import RIGHT, Segment, encode
from tests.support import eventually
from tests.support.native import between, is_position
from tests.support.stores import exchange, join_state, open_store, send_changes

KEY = b"k"
# It leaves little room for positions.
MEMBER = "m" * 62_000


def sliced(data):
    size, prefix = len(data), b""
    while size > 127:
        size, prefix = size >> 7, prefix + bytes([size & 127 | 128])
    return prefix + bytes([size]) + data


class Items:
    def __init__(self, db):
        self.db, self.items = db, db.sequence(KEY)

    def create(self, numbers):
        """With positions close to the limit, from another store."""
        origin = 9 << 16
        change = struct.pack("<BQQQ", 0, origin, 5, 0) + sliced(b"\x02" + KEY)
        for index, number in enumerate(numbers):
            name = Segment(RIGHT, 4, origin).encode() * 3420 + encode([Segment(RIGHT, 5, origin, 0, index)])
            change += b"\x05\x0b" + sliced(name) + b"\x01" + sliced(b"%d" % number) + b"\0\0"
        self.db.apply(encode_batch(CHANGES, [(origin, 0, 5)], 1, sliced(sliced(change))))

    def insert(self, index, numbers):
        self.items.insert_all(index, [b"%d" % number for number in numbers])

    def pop(self, index):
        return int(self.items.pop(index))

    def write(self, index, number):
        self.items[index] = b"%d" % number

    def read(self):
        return [int(item) for item in self.items]


class Array:
    def __init__(self, db):
        self.document = db.json(KEY)

    def create(self, numbers):
        self.document.set("$", {MEMBER: [{"n": number} for number in numbers]})

    def insert(self, index, numbers):
        self.document.insert("$.*", index, *({"n": number} for number in numbers))

    def pop(self, index):
        return self.document.pop("$.*", index)[0]["n"]

    def write(self, index, number):
        self.document.increment(f"$.*[{index}].n", number - self.read()[index])

    def read(self):
        return [item["n"] for item in self.document.get()[MEMBER]]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "grows"), [(Items, False), (Items, True), (Array, False)])
def test_no_insert_is_refused_and_no_item_is_lost(kind, grows):
    with open_store(1, memtable_bytes=1 << 30) as db, open_store(2) as replica:
        items, model, size, shrank = kind(db), [-1, -2, -3, -4, -5, -6], 0, False
        items.create(model)
        # Inserting a pair into the middle of the last pair is the fastest way to long positions.
        for number in range(100):
            pair = [2 * number, 2 * number + 1]
            if not grows:
                assert [items.pop(1), items.pop(-2)] == [model.pop(1), model.pop(-2)]
            items.insert(middle := len(model) // 2, pair)
            model[middle:middle] = pair
            if number % 4 == 0 and (shrank := size > (size := len(db.key_state(b"\x02" + KEY)))):
                break
        assert shrank
        assert items.read() == model
        assert db.verify().ok
        send_changes(db, replica)
        assert kind(replica).read() == model


def split_middle(kind, db, number):
    """Insert a pair, and return whether that has renumbered the items."""
    items, logged = kind(db), db.statistics()["log_end"]
    items.insert(len(items.read()) // 2, [number, number + 1])
    return db.statistics()["log_end"] - logged > len(db.key_state(b"\x02" + KEY))


def renumbered(kind, times=1):
    """Three stores, of which only the first has its latest renumbering."""
    stores = ours, _, _ = [open_store(number, memtable_bytes=1 << 30) for number in (1, 2, 3)]
    kind(ours).create([-1, -2, -3, -4, -5, -6])
    for number in range(0, 700, 2):
        exchange(*stores)
        if split_middle(kind, ours, number) and not (times := times - 1):
            return stores
        kind(ours).pop(0), kind(ours).pop(-1)
    pytest.fail("no renumbering")


def send_state(sender, receiver):
    join_state(sender, receiver, KEY)


def send_merged_state(sender, receiver):
    send_changes(receiver, sender)
    send_state(sender, receiver)


@pytest.mark.slow
@pytest.mark.parametrize(
    "send",
    [send_changes, send_state, *(pytest.param(each, marks=pytest.mark.soak) for each in (send_merged_state, sync))],
)
@pytest.mark.parametrize(
    ("kind", "times"), [(Items, 1), *(pytest.param(Array, times, marks=pytest.mark.soak) for times in (1, 2))]
)
@pytest.mark.parametrize("concurrent", ["pop", "delete", "write", "insert", "renumber"])
def test_a_renumbering_undoes_no_concurrent_update(kind, times, concurrent, send):
    stores = ours, theirs, follower = renumbered(kind, times)
    model, items = kind(ours).read(), kind(theirs)
    if concurrent in ("pop", "renumber"):
        assert [items.pop(0), items.pop(-1)] == [model.pop(0), model.pop(-1)]
    if concurrent == "delete":
        model = sorted({*model} - {*items.read()})
        eventually(lambda: theirs.now_ms() > ours.last_timestamp >> 16)
        theirs.delete(KEY)
    elif concurrent == "write":
        items.write(1, 777)
        model[1] = 777
    elif concurrent == "insert":
        items.insert(1, [777, 778])
        model[1:1] = 777, 778
    elif concurrent == "renumber":
        for number in range(1000, 1040, 2):
            model += number, number + 1
            if split_middle(kind, theirs, number):
                break
    send_changes(theirs, follower)
    send(ours, follower)
    send(ours, theirs)
    if concurrent == "write":
        assert items.read() == model
        assert items.pop(1) == model.pop(1)
    for _ in range(3):
        exchange(*stores)
    assert ours.digest() == theirs.digest() == follower.digest()
    arranged = sorted if concurrent == "renumber" else list
    assert arranged(kind(ours).read()) == arranged(model)


@pytest.mark.slow
def test_a_bootstrap_leaves_the_repair_of_a_write_to_its_author():
    ours, theirs, _ = renumbered(Items)
    model = Items(ours).read()
    Items(theirs).write(1, 777)
    model[1] = 777
    send_changes(theirs, ours)
    send_state(ours, joined := open_store(4))
    send_state(ours, theirs)
    assert Items(theirs).pop(1) == model.pop(1)
    exchange(ours, theirs, joined)
    assert Items(joined).read() == Items(ours).read() == model


@pytest.mark.slow
def test_a_write_of_a_renumbered_item_is_not_taken_for_a_renumbering():
    ours, theirs, _ = renumbered(Items)
    exchange(ours, theirs)
    Items(theirs).pop(1)
    Items(ours).write(1, 777), Items(ours).write(2, 778)
    send_state(ours, theirs)
    assert Items(theirs).read() == Items(ours).read()


def nested(names, origin, timestamps):
    names = list(names)
    for timestamp in timestamps:
        at = len(names) // 2
        names[at:at] = between(names[at - 1], names[at], origin, timestamp, 2)
    return names


def moves_of(names, item_bytes=1):
    left = names[len(names) // 2 - 1]
    return renumbering(left[:-1], left, lambda prefix: [(n, item_bytes) for n in names if n.startswith(prefix)])


def test_stores_that_renumber_concurrently_give_their_common_items_the_same_positions():
    common = nested(between(None, None, 1 << 16, 1, 2), 1 << 16, range(2, 100))
    ours, theirs = (moves_of(nested(common, store << 16, range(100, 100 + store))) for store in (1, 2))
    assert [ours.get(name) for name in common] == [theirs.get(name) for name in common]
    assert len({*ours.values(), *theirs.values()}) == len({*ours, *theirs}) > 150


@pytest.mark.parametrize(("item_bytes", "least", "most"), [(1, 150, 198), (300_000, 50, 111), (1 << 30, 0, 0)])
def test_renumbering_keeps_the_order_and_fits_one_change(item_bytes, least, most):
    names = nested(between(None, None, 1 << 16, 1, 2), 1 << 16, range(2, 100))
    moves = moves_of(names, item_bytes)
    moved = [moves.get(name, name) for name in names]
    assert moved == sorted(set(filter(is_position, moved)))
    assert least <= len(moves) <= most


@pytest.mark.slow
def test_a_repair_waits_for_disk_space(monkeypatch):
    ours, theirs, _ = renumbered(Items)
    model = Items(ours).read()
    model[model.index(Items(theirs).read()[1])] = 5000
    Items(theirs).write(1, 5000)
    with monkeypatch.context() as patch:
        patch.setattr(theirs.disk, "has_room", lambda _, replicated: replicated)
        theirs.disk.local_until = 1
        send_changes(ours, theirs)
        assert len(theirs.repair_queue) == 1
    assert (theirs.run_repairs(), len(theirs.repair_queue)) == (1, 0)
    exchange(ours, theirs)
    assert Items(ours).read() == Items(theirs).read() == model
