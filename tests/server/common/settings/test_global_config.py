"""The configuration of all regions: one document of an epoch, whoever leads, and whatever is cut, lost or restarted."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

import pytest

from everwrite.errors import ProtocolError
from everwrite.server.common.settings.global_config import (
    HISTORY_BYTES_MAX,
    HISTORY_MAX,
    Council,
    Document,
    Letter,
    Roll,
    region_of,
    voter,
)
from tests.simulation.scenarios.config_world import EPOCH_MS, Node, World, check_leaders, storm
from tests.support.sampling import seed_range, sized


@pytest.mark.slow
def test_two_leaders_never_both_have_a_configuration_chosen() -> None:
    figures: Counter[str] = Counter()
    runs = sized(40, 300)
    for seed in seed_range(runs):
        world = storm(seed)
        check_leaders(world)
        last = max(world.chosen.values(), key=lambda document: document.epoch)
        figures += Counter(wishes=world.wishes, versions=last.version, terms=last.term)
    # It does go on, leaders do change, and many a wish is void.
    assert figures["versions"] > runs * 3
    assert figures["terms"] > runs * 2
    assert figures["wishes"] > figures["versions"]


@pytest.mark.slow
def test_the_storm_shows_what_happens_when_votes_are_forgotten() -> None:
    def forget() -> None:
        for seed in range(300):
            storm(seed, saves=False)

    with pytest.raises(AssertionError, match="two configurations"):
        forget()


def found(seed: int, *, strangers: bool) -> World:
    """Nodes that know some others each make a first document; `strangers`: also where two know nobody in common."""
    world = World(seed)
    world.loss = 0.05
    while True:
        world.known = {
            name: sorted({name, *world.chance.sample(world.names, world.chance.randrange(len(world.names)))})
            for name in world.names
        }
        known = world.known.values()
        if strangers or all({*one} & {*other} for one in known for other in known):
            break
    for _ in range(60):
        name = world.chance.choice(world.names)
        council = world.nodes[name].council
        if not council.document.epoch:
            first = Document.first(EPOCH_MS, world.names.index(name), region_of(name), world.known[name])
            council.propose(world.now, first)
        if world.chance.random() < 0.1:
            world.nodes[world.chance.choice(world.names)].start()
        world.run(0.2)
    return world


@pytest.mark.slow
def test_of_those_that_know_somebody_in_common_one_makes_the_first_document() -> None:
    founded = sum(1 in found(seed, strangers=False).chosen for seed in range(100))
    assert founded > 50


def test_strangers_found_two() -> None:
    def meet() -> None:
        for seed in range(100):
            found(seed, strangers=True)

    with pytest.raises(AssertionError, match="two configurations 1"):
        meet()


def test_it_goes_on_with_a_majority_and_a_leader_that_was_away_has_lost() -> None:
    world = World(1)
    world.loss, world.delay, world.names = 0.0, 0.01, [voter(f"r{n}", "n", n) for n in range(3)]
    world.nodes = {name: Node(world, name) for name in world.names}
    a, b, c = world.nodes.values()
    a.council.propose(world.now, Document.first(EPOCH_MS, 1, "r0", world.names))
    world.run(1)
    assert {node.council.document.leader for node in (a, b, c)} == {"r0"}
    world.cut = {frozenset(("r0", "r1")), frozenset(("r0", "r2"))}
    assert a.council.could_settle({"r0", "r1"})
    assert not a.council.could_settle({"r0"})
    a.council.propose(world.now, a.council.document.with_settings({"features.alerts": False}, 1, "r0/n"))
    b.council.propose(world.now, b.council.document.led_by("r1"))
    world.run(1)
    b.council.propose(world.now, b.council.document.with_settings({"features.alerts": True}, 2, "r1/n"))
    world.run(1)
    assert a.council.document.version == 0
    world.cut = set()
    for _ in range(40):
        world.run(0.5)
    for node in (a, b, c):
        held = node.council.document
        assert (held.leader, held.term, held.version, held.settings) == ("r1", 2, 1, {"features.alerts": True})


def make_document(voters: tuple[str, ...] = ("eu/a/01", "us/b/02")) -> Document:
    return Document.first(EPOCH_MS, 1, "eu", voters).with_settings({"features.alerts": False}, EPOCH_MS, "eu/a")


@pytest.mark.parametrize(
    "wrong",
    [
        lambda before: before.with_settings({}, 1, "us/b"),  # by who doesn't lead
        lambda before: before.led_by("us").led_by("eu"),
        lambda before: before.led_by("us").with_settings({}, 1, "us/b"),
        lambda before: before.chosen_by(()),
        lambda before: before,
    ],
)
def test_nobody_votes_for_what_cant_follow(wrong: Callable[[Document], Document]) -> None:
    sent: list[Letter] = []
    before = make_document()

    def make(name: str) -> Council:
        council = Council(
            name,
            None,
            lambda data: None,
            sent.append,
            lambda document, chosen: None,
            lambda: Roll(()),
            random.Random(1),
        )
        council.learn(before)
        return council

    proposer, asked = make("us/b/02"), make("eu/a/01")
    right = before.led_by("us")
    proposer.propose(0.0, right)
    asked.receive(0.0, sent.pop())
    proposer.receive(0.0, sent.pop())
    accept = sent.pop()
    import msgspec

    vote = msgspec.msgpack.decode(accept.vote)
    assert vote[-1] == msgspec.msgpack.encode(right)
    vote[-1] = msgspec.msgpack.encode(wrong(before))
    with pytest.raises(ProtocolError, match="configuration"):
        asked.receive(0.0, Letter(accept.sender, accept.to, accept.document, msgspec.msgpack.encode(vote)))
    vote[-1] = b"\xff"
    with pytest.raises(ProtocolError, match=r"configuration document of .* is invalid"):
        asked.receive(0.0, Letter(accept.sender, accept.to, accept.document, msgspec.msgpack.encode(vote)))
    assert sent == []
    asked.receive(0.0, accept)
    assert len(sent) == 1


def test_history_is_bounded() -> None:
    document = make_document()
    for number in range(HISTORY_MAX + 10):
        document = document.with_settings({"regions.eu.weight": float(number)}, number, "eu/a")
    assert [each.version for each in document.history] == list(range(12, 12 + HISTORY_MAX))
    large = {f"buckets.{number:0500}.policy": "lww" for number in range(60)}
    for number in range(HISTORY_MAX):
        document = document.with_settings(large | {"regions.eu.weight": float(number)}, number, "eu/a")
    assert 10 < len(document.history) < HISTORY_BYTES_MAX / 30_000
    assert document.settings["regions.eu.weight"] == HISTORY_MAX - 1


def test_clusters_that_are_joined_go_by_the_one_that_was_founded_first() -> None:
    first = make_document()
    later = Document.first(EPOCH_MS + 1, 2, "us", ("us/b/02",)).led_by("us").led_by("us").led_by("us")
    disk: list[bytes] = []

    def make(stored: bytes | None) -> Council:
        return Council(
            "us/b/02", stored, disk.append, lambda letter: None, lambda document, chosen: None,
            lambda: Roll(("us/b/02",)), random.Random(1),
        )  # fmt: skip

    council = make(None)
    council.learn(later)
    assert council.propose(0.0, later.led_by("us"))
    assert council.document == later.led_by("us")
    council.learn(first)
    council.learn(later)
    assert council.document == first
    # It votes in the row of documents that it goes by now, which is shorter.
    council.propose(0.0, first.led_by("us"))
    assert make(disk[-1]).document == first
    with pytest.raises(ProtocolError, match="are unreadable"):
        make(b"\xff")
