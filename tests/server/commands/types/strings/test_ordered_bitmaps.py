"""An ordered overwrite of a bitmap beats concurrent folds, and loses against the plain writes that it had not seen."""

from itertools import permutations
from random import Random

import pytest

from everwrite.bindings.idle_bitmaps import fold_idle_bitmaps
from tests.engine.keys.test_yielding import ordered
from tests.server.commands.handlers.test_merge_rules import FAR, converge, shown
from tests.support.regions import regions
from tests.support.sampling import seeds
from tests.support.stores import assert_join_laws, collect_garbage, join_state, stream_changes

pytestmark = pytest.mark.slow

OVERWRITES = {"set": lambda store: store.put(b"k", b"7"), "del": lambda store: store.delete(b"k")}


@pytest.fixture
def three(tmp_path):
    with regions(tmp_path, 3, shared=True) as found:
        for region in found:
            region.store.enable_lifetime_records()
        yield found


def write_stable_bits(three, first=0):
    three[0].pipeline([("setbit", "k", first + 64 * n, 1) for n in range(40)])
    collect_garbage(*(region.store for region in three))


def fold(region):
    region("bitcount", "k")
    return fold_idle_bitmaps(region.store)


def overwrite(home, command, *after):
    with ordered(home.after(*after).store) as store:
        OVERWRITES[command](store)


def assert_all_show(three, expected):
    assert_join_laws([region.store for region in three], b"k", shown)
    converge(three)
    assert [region("get", "k") for region in three] == [expected] * 3


@pytest.mark.sample(default=6)
@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize("plain", ["ping", "del k", "set k plain"])
@pytest.mark.parametrize("command", OVERWRITES)
@pytest.mark.parametrize("base", ["none", "set", "fold"])
def test_it_beats_a_fold_and_loses_against_a_plain_write(three, base, command, plain, order):
    home, west, south = three
    if base == "set":
        west("set", "k", "old")
    elif base == "fold":
        write_stable_bits(three, 1)
        assert fold(west) == 1
    converge(three)
    write_stable_bits(three)
    west.run(plain)
    overwrite(home, command, west)
    expected = (home if plain == "ping" else west)("get", "k")
    assert fold(south.after(home)) == 1
    for sender, receiver in permutations(order, 2):
        stream_changes(three[sender].store, three[receiver].store)
    assert_all_show(three, expected)


@pytest.mark.parametrize("plain", ["ping", "del k", "set k 100"])
def test_an_increment_of_its_bits_does_not_make_it_win(three, plain):
    home, west, south = three
    write_stable_bits(three)
    west.run(plain)
    overwrite(home, "set", west)
    home.run(f"expireat k {FAR} / setbit k 7 0 / incr k")
    assert fold(south.after(home)) == 1
    assert_all_show(three, {"ping": b"7", "del k": None, "set k 100": b"100"}[plain])
    assert plain != "ping" or [region("expiretime", "k") for region in three] == [FAR] * 3


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_it_loses_against_a_plain_write_that_was_folded_before_it_arrived(three, is_first, order):
    home, west, south = three
    if not is_first:
        overwrite(home, "set")
    home("set", "k", "1")
    converge(three)
    west.run("set k 100 / setbit k 6 1 / incr k")
    overwrite(home, "set", west)
    expected = west("get", "k")
    for sender in order:
        stream_changes(three[sender].store, south.store)
    stream_changes(home.store, west.store)
    stream_changes(west.store, home.store)
    assert [region("get", "k") for region in three] == [expected] * 3
    assert_all_show(three, expected)


def test_it_is_folded_once_it_is_stable(three):
    home, west, _ = three
    overwrite(home, "set", west)
    write_stable_bits(three, 8)
    expected = home("get", "k")
    assert fold(west) == 1
    assert_all_show(three, expected)


@pytest.mark.parametrize("seed", seeds(200, 2))
def test_random_histories_converge(three, seed):
    draw, stores = Random(seed), [region.store for region in three]
    scripts = ["setrange k 0 1 / incr k", "setrange k 0 2", "set k 5", "del k", f"expireat k {FAR}"]
    for _ in range(60):
        region, other = draw.sample(three, 2)
        match draw.randrange(10):
            case 0 | 1:
                overwrite(three[0], draw.choice([*OVERWRITES]))
            case 2 | 3:
                for command in draw.choice(scripts).split(" / "):
                    region(*command.split())  # the value may be no number
            case 4:
                write_stable_bits(three)
            case 5 | 6:
                fold(region)
            case 7:
                join_state(region.store, other.store, b"k")
            case 8:
                stream_changes(region.store, other.store)
            case _:
                converge(three)
                assert shown(stores[0]) == shown(stores[1]) == shown(stores[2])
