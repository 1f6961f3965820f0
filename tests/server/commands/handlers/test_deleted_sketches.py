"""An add that races the delete of a HyperLogLog or Bloom filter brings back no deleted item."""

from random import Random

import pytest

from everwrite.bindings import discarded
from tests.support import native
from tests.support.regions import regions
from tests.support.sampling import seeds
from tests.support.stores import collect_garbage, exchange, join_state, stream_changes

ADDS = {"pfadd": "pfcount", "bf.madd": "bf.card"}
OLD = [f"old{number}" for number in range(2000)]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with regions(tmp_path_factory.mktemp("regions"), 3, shared=True) as found:
        for region in found:
            native.keep_notes(region.store)
        yield found


@pytest.fixture
def three(servers):
    converge(servers)
    servers[0]("flushall")
    converge(servers)
    for region in servers:
        discarded.take_notes(region.store)
    return servers


def converge(some):
    while any(region.store.applied != some[0].store.applied for region in some):
        exchange(*(region.store for region in some))
    assert len({region.store.digest() for region in some}) == 1


@pytest.mark.sample(default=4)
@pytest.mark.parametrize("by_state", [False, True])
@pytest.mark.parametrize("add", ADDS)
@pytest.mark.parametrize(
    ("removal", "left"),
    [
        ("del k", 0), ("flushdb", 0), ("expire k 0", 0), ("rename k other", 0), ("{add} t x / rename t k", 1),
        ("{add} t x / copy t k replace", 1), ("multi / del k / {add} k x / exec", 1), ("set k text / del k", 0),
    ],
)  # fmt: skip
def test_the_delete_wins(three, add, removal, left, by_state):
    one, two, _ = three
    for start in range(0, len(OLD), 10):
        one(add, "k", *OLD[start : start + 10])
    converge(three)
    one.run(removal.format(add=add))
    two.after(one).pipeline([(add, "k", f"new{number}") for number in range(200)])
    if by_state:
        join_state(two.store, one.store, b"k")
        join_state(one.store, two.store, b"k")
    else:
        stream_changes(two.store, one.store)
    assert one(ADDS[add], "k") == left
    converge(three)
    assert [region(ADDS[add], "k") for region in three] == [left] * 3
    assert "delete" in {note.rule for note in discarded.take_notes((one if by_state else two).store)[0]}
    two(add, "k", "later")
    converge(three)
    assert one(ADDS[add], "k") == left + 1


@pytest.mark.parametrize("add", ADDS)
def test_an_add_that_overtakes_the_delete_before_it_stays(three, add):
    one, two, third = three
    one(add, "k", *OLD)
    converge(three)
    one("del", "k")
    stream_changes(one.store, third.store)
    third(add, "k", *(later := [f"later{number}" for number in range(50)]))
    stream_changes(third.store, two.store)
    two(add, "k", *(f"new{number}" for number in range(1000)))
    converge(three)
    assert not any(one(add, "k", *later) if add == "bf.madd" else [one(add, "k", *later)])
    assert 1000 < one(ADDS[add], "k") < 1100


@pytest.mark.parametrize("add", ADDS)
def test_adds_after_a_collected_delete_stay(three, add):
    one, two, _ = three
    one(add, "k", *OLD)
    one("del", "k")
    converge(three)
    collect_garbage(*(region.store for region in three))
    two.run(f"{add} k a / {add} k b")
    one.run(f"{add} k c / {add} k d")
    converge(three)
    assert [region(ADDS[add], "k") for region in three] == [4] * 3


@pytest.mark.parametrize("add", ADDS)
@pytest.mark.parametrize(
    "history",
    [
        ["1: {add} k a / set k 1", "0: {add} k b", "2: multi / del k / {add} k c / exec"],
        ["2: {add} k a / set k 1", "0: {add} k b / del k", "1: set k 2", "2: del k"],
        ["1: multi / del k / {add} k a / exec", "2: multi / del k / {add} k b / exec / {add} k c / del k"],
    ],
)
def test_sketches_and_strings_converge(three, add, history):
    for step in history:
        three[int(step[0])].after(*three).run(step[3:].format(add=add))
    converge(three)


@pytest.mark.slow
@pytest.mark.parametrize("add", ADDS)
@pytest.mark.parametrize("seed", seeds(300, 5))
def test_regions_converge_by_their_logs(three, add, seed):
    chance = Random(seed)
    scripts = [f"{add} k x#"] * 4 + ["del k", "expire k 1000#", "persist k", f"{add} t x# / rename t k"]
    if seed % 2:
        scripts += ["set k #", "sadd k #", "incr k", f"multi / del k / {add} k x# / {add} k y# / exec"]
    for step in range(40):
        region = chance.choice(three)
        for command in chance.choice(scripts).replace("#", str(step)).split(" / "):
            region(*command.split())  # the key may have another type
        if chance.random() < 0.4:
            stream_changes(*(region.store for region in chance.sample(three, 2)))
    converge(three)
