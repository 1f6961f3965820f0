"""The register and the driver of a ring: one document an epoch, whatever is lost, and a change that gets to its end."""

from __future__ import annotations

import hashlib
import heapq
import random
from collections.abc import Callable
from dataclasses import replace
from itertools import count

import pytest

from everwrite.errors import ProtocolError
from everwrite.server.common.placement.driver import LEAVING_PATIENCE_SECONDS, PATIENCE_SECONDS, Driver, Request
from everwrite.server.common.placement.plan import Change, advance, retarget
from everwrite.server.common.placement.register import BACKOFF, Register
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring

NAMES = "abcde"
Said = bytes | Ring | tuple[int, frozenset[int]]


def first_ring(names: str = "abc") -> Ring:
    return initial_ring("eu", [RingNode(name, f"{name}:1") for name in names], 16, 3)


def following(ring: Ring, weight: float) -> Ring:
    """A ring that may come next, one for each weight."""
    after = retarget(ring, [replace(node, weight=weight) for node in ring.nodes.values()])
    assert after is not None
    return after


# ---- a region in one process ----


class Node:
    """A node that lives and dies; `disk` is what survives."""

    def __init__(self, region: Region, name: str, ring: Ring | None) -> None:
        self.region, self.name = region, name
        self.disk_ring = ring
        self.disk_votes: bytes | None = None
        self.alive = False
        self.start()

    def start(self) -> None:
        self.alive = True
        self.told: dict[str, tuple[int, frozenset[int]]] = {}
        self.register = Register(
            self.name, self.disk_votes, self.save, self.region.sender(self.name), self.adopt, self.region.chance
        )
        self.driver = Driver(self.name, self.register.propose, moves_max=8)
        self.ring: Ring | None = None
        if self.disk_ring is not None:
            self.adopt(self.region.now, self.disk_ring)

    def save(self, votes: bytes) -> None:
        if self.region.saves:
            self.disk_votes = votes

    def adopt(self, now: float, ring: Ring) -> None:
        if self.ring is None or ring.epoch > self.ring.epoch:
            self.region.note_chosen(ring)
            self.ring = self.disk_ring = ring
            self.register.follow(ring)
            for name in self.region.nodes:
                self.region.send(self.name, name, "ring", ring)

    def receive(self, now: float, sender: str, kind: str, payload: Said) -> None:
        if kind == "vote":
            assert isinstance(payload, bytes)
            self.register.receive(now, sender, payload)
        elif kind == "ring":
            assert isinstance(payload, Ring)
            self.adopt(now, payload)
        else:
            assert isinstance(payload, tuple)
            self.told[sender] = payload

    def turn(self, now: float) -> None:
        """What a node does now and then: tell the others where it is, try again, take a step."""
        self.register.tick(now)
        if self.ring is None:
            return
        self.told[self.name] = self.ring.epoch, self.ring.holdings(self.name)
        for name in self.region.nodes:
            self.region.send(self.name, name, "ring", self.ring)
            self.region.send(self.name, name, "state", self.told[self.name])
        self.driver.step(
            now,
            self.ring,
            {name: filled for name, (_, filled) in self.told.items()},
            {name: epoch for name, (epoch, _) in self.told.items()},
            {name for name, node in self.region.nodes.items() if node.alive},
        )


class Region:
    """Nodes and what is on the way between them; `loss` of all messages are lost, and all are late by chance."""

    def __init__(self, seed: int, saves: bool = True) -> None:
        self.chance = random.Random(seed)
        self.saves = saves
        self.now, self.loss, self.delay = 0.0, 0.0, 0.1
        self.unheard = ""
        self.documents: dict[int, Ring] = {}
        self.nodes: dict[str, Node] = {}
        self._order = count()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        for name in NAMES:
            self.nodes[name] = Node(self, name, first_ring() if name in "abc" else None)
        self.at(0.1, self._turns)

    def at(self, delay: float, call: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + delay, next(self._order), call))

    def sender(self, name: str) -> Callable[[str, bytes], None]:
        return lambda to, payload: self.send(name, to, "vote", payload)

    def send(self, sender: str, to: str, kind: str, payload: Said) -> None:
        # Some come twice.
        for _ in range(2 if self.chance.random() < self.loss / 4 else 1):
            if sender not in (to, self.unheard) and self.chance.random() >= self.loss:
                self.at(self.chance.expovariate(1 / self.delay), lambda: self._arrive(sender, to, kind, payload))

    def _arrive(self, sender: str, to: str, kind: str, payload: Said) -> None:
        if self.nodes[to].alive:
            self.nodes[to].receive(self.now, sender, kind, payload)

    def _turns(self) -> None:
        for node in self.nodes.values():
            if node.alive:
                node.turn(self.now)
        self.at(0.3, self._turns)

    def note_chosen(self, ring: Ring) -> None:
        """A node goes by a ring: no other may ever go by another one of that epoch."""
        assert self.documents.setdefault(ring.epoch, ring) == ring, f"two rings {ring.epoch}"

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end and not until():
            self.now, _, call = heapq.heappop(self._queue)
            call()


def storm(seed: int) -> Region:
    """Changes of mind, of several at once, while messages are lost and nodes die."""
    region = Region(seed)
    region.loss = region.chance.choice([0.0, 0.1, 0.4])
    region.delay = region.chance.choice([0.01, 0.1, 0.5])
    for _ in range(50):
        node = region.nodes[region.chance.choice(NAMES)]
        chance = region.chance.random()
        if chance < 0.5 and node.alive and node.ring is not None:
            weight = region.chance.choice([0.5, 1.0, 2.0])
            node.driver.request(Change(weights=((region.chance.choice("abc"), weight),)))
        elif chance < 0.6 and node.alive:
            change = (
                Change(add=(RingNode("d", "d:1"),)), Change(remove=("d",)),
                Change(replace=(("d", RingNode("e", "e:1")),)),
            )  # fmt: skip
            node.driver.request(region.chance.choice(change))
        elif chance < 0.7:
            node.alive = False
        elif chance < 0.9 or not node.alive:
            node.start()
        region.run(region.chance.choice([0.02, 0.2, 1.0]))
    return region


@pytest.mark.slow
def test_nodes_never_go_by_two_rings_of_one_epoch_and_a_change_gets_to_its_end() -> None:
    epochs = 0
    for seed in range(80):
        region = storm(seed)
        region.loss, region.delay = 0.05, 0.02
        # Whoever was dead stays so, but for what a majority of any of the rings needs.
        for node in region.nodes.values():
            if not node.alive and node.name in "abc":
                node.start()
        node = region.nodes["b"]
        assert node.ring is not None
        request = node.driver.request(Change(weights=(("a", 3.0),)))
        region.run(600, lambda: request.done)  # noqa: B023
        assert request.ring is not None, (seed, request.error)
        for each in region.nodes.values():
            if not each.alive:
                each.start()
        region.run(900, lambda: node.ring is not None and node.ring.target is None)  # noqa: B023
        # Others may have asked for another weight since.
        assert request.ring.nodes["a"].weight == 3.0
        assert node.ring.target is None, seed
        epochs += node.ring.epoch
    assert epochs > 80 * 5


def duel(seed: int, saves: bool = True) -> Region:
    """Three nodes propose different rings at once, are restarted again and again, and one or none can't be heard."""
    region = Region(seed, saves)
    region.loss, region.delay = 0.1, 0.05
    for _ in range(150):
        node = region.nodes[region.chance.choice("abc")]
        chance = region.chance.random()
        if chance < 0.2:
            node.start()
        elif chance < 0.3:
            region.unheard = region.chance.choice(["", "a", "b", "c"])
        elif node.ring is not None:
            weight = 1.0 + node.ring.epoch + 0.1 * NAMES.index(node.name)
            node.register.propose(region.now, following(node.ring, weight))
        region.run(0.1)
    return region


@pytest.mark.soak
def test_of_several_that_propose_at_once_and_forget_all_but_what_they_saved_one_succeeds() -> None:
    assert sum(len(duel(seed).documents) for seed in range(60)) > 60 * 2


@pytest.mark.slow
def test_the_duel_shows_what_happens_when_promises_are_not_kept() -> None:
    broken = 0
    for seed in range(60):
        try:
            duel(seed, saves=False)
        except AssertionError as error:
            assert "two rings" in str(error)
            broken += 1
    assert broken


def test_without_a_majority_nothing_is_chosen_and_with_one_it_goes_on() -> None:
    region = Region(1)
    region.nodes["a"].alive = region.nodes["b"].alive = False
    request = region.nodes["c"].driver.request(Change(weights=(("a", 2.0),)))
    region.run(60)
    assert not request.done
    region.nodes["a"].start()
    region.run(60, lambda: request.done)
    assert request.ring is not None
    assert request.ring.epoch == 2


def test_a_dead_node_that_is_to_be_replaced_is_not_in_the_way() -> None:
    region = Region(2)
    region.nodes["c"].alive = False
    request = region.nodes["a"].driver.request(Change(replace=(("c", RingNode("d", "d:1")),)))
    region.run(60, lambda: request.done)
    assert request.ring is not None
    assert request.ring.voters() == ("a", "b", "c")
    region.run(120, lambda: region.nodes["d"].ring is not None and region.nodes["d"].ring.target is None)
    ring = region.nodes["d"].ring
    assert ring is not None
    assert ring.voters() == ("a", "b", "d")
    assert sorted(ring.nodes) == ["a", "b", "d"]


def test_a_request_that_cant_be_made_says_why_and_one_that_is_so_already_is_done() -> None:
    region = Region(3)
    driver = region.nodes["a"].driver
    wrong = driver.request(Change(remove=("x",)))
    nothing = driver.request(Change())
    region.run(5)
    assert wrong.done
    assert wrong.error is not None
    assert "x can't be removed" in wrong.error
    assert nothing.ring is region.nodes["a"].ring
    assert region.nodes["a"].ring == first_ring()


# ---- one register, and others in the test's hand ----


class Wire:
    """A register, what it has sent, saved and chosen."""

    def __init__(self, name: str = "a", stored: bytes | None = None, ring: Ring | None = None) -> None:
        self.sent: list[tuple[str, bytes]] = []
        self.saved: list[bytes] = []
        self.chosen: list[Ring] = []
        self.fails = False
        self.register = Register(
            name, stored, self._save, lambda to, payload: self.sent.append((to, payload)),
            lambda _now, ring: self.chosen.append(ring), random.Random(0),
        )  # fmt: skip
        self.register.follow(ring or first_ring())

    def _save(self, votes: bytes) -> None:
        if self.fails:
            raise OSError("no space")
        self.saved.append(votes)

    def taken(self) -> list[tuple[str, bytes]]:
        sent, self.sent = self.sent, []
        return sent


def exchange(wires: dict[str, Wire], rounds: int = 1) -> None:
    """Deliver what was sent, to those that are in `wires`."""
    for _ in range(rounds):
        sent = [(name, to, payload) for name, wire in wires.items() for to, payload in wire.taken()]
        for name, to, payload in sent:
            if to in wires:
                wires[to].register.receive(0.0, name, payload)


def test_what_one_voter_alone_accepted_is_proposed_by_who_comes_next() -> None:
    ring = first_ring()
    wires = {name: Wire(name) for name in "abc"}
    mine, yours = following(ring, 2.0), following(ring, 3.0)
    wires["a"].register.propose(0.0, mine)
    exchange(wires, 2)  # promises are there; a has accepted its own, and its word is on its way to the others
    wires["a"].taken()  # and lost
    wires["b"].register.propose(0.0, yours)
    exchange({name: wires[name] for name in "ab"}, 8)
    assert wires["b"].chosen == [mine]


def test_retries_cost_slow_voters_no_further_saves() -> None:
    ring = following(first_ring(), 2.0)
    wires = {name: Wire(name) for name in "abc"}
    proposer = wires["a"].register
    proposer.propose(0.0, ring)
    for _ in range(4):
        # Each message takes longer than the proposer waits.
        proposer.tick(proposer.next_time() or 0.0)
        exchange(wires)
    assert wires["a"].chosen == [ring]
    assert [len(wire.saved) for wire in wires.values()] == [2, 2, 2]


def test_a_proposer_that_was_outvoted_retries_in_a_higher_ballot() -> None:
    ring = following(first_ring(), 2.0)
    wires = {name: Wire(name) for name in "abc"}
    wires["c"].register.propose(0.0, following(first_ring(), 3.0))
    exchange({name: wires[name] for name in "bc"})
    wires["c"].register.withdraw()
    proposer = wires["a"].register
    proposer.propose(0.0, ring)
    exchange(wires, 4)
    assert not wires["a"].chosen
    proposer.tick(proposer.next_time() or 0.0)
    exchange(wires, 4)
    assert wires["a"].chosen == [ring]


def test_a_ring_is_chosen_once_a_majority_has_accepted_it_and_not_before() -> None:
    ring = following(first_ring(), 2.0)
    wires = {name: Wire(name) for name in "abc"}
    assert wires["a"].register.propose(0.0, ring)
    exchange(wires, 3)
    assert not wires["a"].chosen
    exchange(wires, 1)
    assert wires["a"].chosen[0] == ring


def test_nothing_is_said_that_isnt_saved() -> None:
    one, other = Wire("a"), Wire("b")
    one.register.propose(0.0, following(first_ring(), 2.0))
    payload = dict(one.taken())["b"]
    other.fails = True
    with pytest.raises(OSError, match="no space"):
        other.register.receive(0.0, "a", payload)
    assert not other.sent
    other.fails = False
    other.register.receive(0.0, "a", payload)
    assert len(other.sent) == 1
    assert other.saved


def test_a_promise_binds_after_a_restart_even_when_the_ring_on_disk_is_older() -> None:
    second = following(first_ring(), 2.0)
    third = following(second, 3.0)
    voter, late, early = Wire("c", ring=second), Wire("b", ring=second), Wire("a", ring=second)
    early.register.propose(0.0, third)  # round 1, of a
    first_try = dict(early.taken())["c"]
    late.register.propose(0.0, third)
    late.register.tick(10.0)  # round 2, of b
    voter.register.receive(0.0, "b", late.taken()[-1][1])
    assert len(voter.taken()) == 1
    again = Wire("c", stored=voter.saved[-1], ring=first_ring())
    again.register.receive(0.0, "a", first_try)
    assert not again.sent  # not its epoch
    again.register.follow(second)
    again.register.receive(0.0, "a", first_try)
    early.register.receive(0.0, "c", again.taken()[0][1])
    # It was refused, and told of round 2: the next try is above that.
    early.register.tick(10.0)
    again.register.receive(0.0, "a", dict(early.taken())["c"])
    early.register.receive(0.0, "c", again.taken()[0][1])
    assert dict(early.taken())["c"]  # promises of a and c: it goes on to have it accepted


def test_who_goes_by_another_ring_is_not_answered() -> None:
    one, other = Wire("a", ring=first_ring("abc")), Wire("b", ring=first_ring("abd"))
    one.register.propose(0.0, following(first_ring("abc"), 2.0))
    other.register.receive(0.0, "a", dict(one.taken())["b"])
    assert not other.sent


def test_only_the_next_ring_can_be_proposed() -> None:
    ring = first_ring()
    second = following(ring, 2.0)
    wire = Wire("a")
    assert not wire.register.propose(0.0, following(second, 3.0))
    assert not wire.register.propose(0.0, ring)
    assert wire.register.propose(0.0, second)
    assert wire.register._wanted == second
    wire.register.follow(second)
    assert wire.register._wanted is None
    assert wire.register.next_time() is None


def test_it_tries_again_later_and_later_but_at_intervals_that_are_bounded() -> None:
    wire = Wire("a")
    wire.register.propose(0.0, following(first_ring(), 2.0))
    times = [0.0]
    for _ in range(12):
        assert len(wire.taken()) == 2
        at = wire.register.next_time()
        assert at is not None
        wire.register.tick(at - 0.01)
        assert not wire.sent
        wire.register.tick(at)
        times.append(at)
    assert times[2] - times[1] < times[5] - times[4] <= BACKOFF.longest * 1.5
    assert times[-1] - times[-2] <= BACKOFF.longest * 1.5


@pytest.mark.parametrize("payload", [b"", b"\xc0", b"\x96\x01", b"\x93\x01\x02\x03", bytes(100)])
def test_what_is_no_vote_is_refused(payload: bytes) -> None:
    with pytest.raises(ProtocolError, match="not a valid ring vote"):
        Wire().register.receive(0.0, "b", payload)


def test_a_document_that_cant_follow_is_refused_by_voters() -> None:
    ring = first_ring()
    one, other = Wire("a"), Wire("b")
    one.register.propose(0.0, replace(following(ring, 2.0), region="us"))
    for _ in range(2):
        other.register.receive(0.0, "a", dict(one.taken())["b"])
        with pytest.raises(ProtocolError, match="region us"):  # a's own vote comes first
            one.register.receive(0.0, "b", other.taken()[0][1])
        break


def test_saved_votes_that_are_damaged_are_an_error() -> None:
    with pytest.raises(ProtocolError, match="saved ring votes"):
        Wire(stored=b"\x00\x01")


# ---- the driver alone ----


def driven(alive: str, now: float, driver: Driver, ring: Ring, proposed: list[Ring]) -> Ring | None:
    """What a driver proposes when these nodes are alive, have adopted the ring and filled what they hold."""
    everyone = ring.nodes
    proposed.clear()
    driver.step(
        now, ring, {name: ring.holdings(name) for name in everyone}, dict.fromkeys(everyone, ring.epoch), set(alive)
    )
    return proposed[0] if proposed else None


def test_one_of_those_alive_acts() -> None:
    ring = retarget(first_ring(), map(RingNode, "abcd"))
    assert ring is not None
    for alive in ("abcd", "abd", "bcd", "cd", "d"):
        acting = []
        for name in alive:
            proposed: list[Ring] = []
            driver = Driver(name, lambda _now, ring, into=proposed: into.append(ring))
            if driven(alive, 0.0, driver, ring, proposed) is not None:
                acting.append(name)
        assert len(acting) == (1 if alive != "d" else 0), alive


def test_it_has_patience_with_a_node_that_falls_silent() -> None:
    ring = retarget(first_ring(), map(RingNode, "abcd"))
    assert ring is not None
    proposed: list[Ring] = []
    drivers = {name: Driver(name, lambda _now, ring: proposed.append(ring), 4) for name in "abc"}
    acting = next(name for name in "abc" if driven("abcd", 0.0, drivers[name], ring, proposed))
    driver, joining = drivers[acting], proposed[0]
    assert joining.moving()
    late = replace(joining, epoch=joining.epoch)
    states = dict.fromkeys("abcd", joining.epoch)

    def step(now: float, alive: str) -> Ring | None:
        proposed.clear()
        driver.step(now, late, {name: late.holdings(name) for name in "abc"}, states, set(alive))
        return proposed[0] if proposed else None

    assert step(10.0, "abcd") is None
    assert step(20.0, "abc") is None
    assert driver.next_time() == 20.0 + PATIENCE_SECONDS
    assert step(20.0 + PATIENCE_SECONDS - 0.1, "abc") is None
    after = step(20.0 + PATIENCE_SECONDS, "abc")
    assert after is not None
    assert not after.moving()
    assert driver.next_time() is None


@pytest.mark.slow
def test_drivers_that_disagree_about_a_joining_node_do_not_churn_the_ring():
    rings = [retarget(first_ring(), map(RingNode, "abcd"))]
    first, second, _ = sorted("abc", key=lambda name: hashlib.blake2b(name.encode()).digest(), reverse=True)
    # The first is cut off from the second and from the new node, so both act.
    views = {first: {*"abc"} - {second}, second: {*"abcd"} - {first}}
    drivers = {name: Driver(name, lambda _now, ring: rings.append(ring), 4) for name in views}
    for tick in range(2000):
        for name, driver in drivers.items():
            ring = rings[-1]
            filled = {each: ring.holdings(each) for each in "abc"}
            driver.step(tick / 100, ring, filled, dict.fromkeys("abcd", ring.epoch), views[name])
    assert 4 <= len(rings) <= 2 * 20 / PATIENCE_SECONDS + 2
    assert drivers[second].next_time() <= 20 + PATIENCE_SECONDS


def test_it_has_more_patience_with_one_that_leaves() -> None:
    left = retarget(first_ring("abcd"), map(RingNode, "abc"))
    assert left is not None
    stable = first_ring("abc")
    ring = replace(left, assignments=stable.assignments)
    proposed: list[Ring] = []
    for name in "abc":
        driver = Driver(name, lambda _now, ring: proposed.append(ring))
        assert driven("abc", 0.0, driver, replace(ring, epoch=7), proposed) is None or name
    states = dict.fromkeys("abcd", ring.epoch)
    filled = {name: ring.holdings(name) for name in "abc"} | {"d": frozenset({1})}
    drivers = [Driver(name, lambda _now, ring: proposed.append(ring)) for name in "abc"]
    proposed.clear()
    for at in (0.0, LEAVING_PATIENCE_SECONDS - 0.1):
        for driver in drivers:
            driver.step(at, ring, filled, states, set("abc"))
        assert not proposed
    for driver in drivers:
        driver.step(LEAVING_PATIENCE_SECONDS, ring, filled, states, set("abc"))
    assert len(proposed) == 1
    assert sorted(proposed[0].nodes) == ["a", "b", "c"]


@pytest.mark.parametrize(("ends_at", "voters"), [(1.0, "abc"), (LEAVING_PATIENCE_SECONDS, "abcd")])
def test_a_leaving_node_stays_for_a_while_if_it_votes_on_the_configuration(ends_at, voters):
    moving = retarget(first_ring("abcd"), map(RingNode, "abc"))
    ring = replace(moving, assignments=first_ring("abc").assignments)
    filled, states, proposed = {name: ring.holdings(name) for name in "abc"}, dict.fromkeys("abcd", ring.epoch), []
    drivers = [Driver(name, lambda _now, ring: proposed.append(ring)) for name in "abc"]
    for driver in drivers:  # the time of the rebalance does not count
        driver.step(-100.0, moving, filled, states, set("abcd"), held=True, config_voters=set("abcd"))
    for at in (0.0, ends_at - 0.1):
        for driver in drivers:
            driver.step(at, ring, filled, states, set("abcd"), config_voters=set("abcd"))
            assert driver.next_time() < at + 1
    assert not proposed
    for driver in drivers:
        driver.step(ends_at, ring, filled, states, set("abcd"), config_voters=set(voters))
        assert driver.next_time() is None
    assert [sorted(each.nodes) for each in proposed] == [["a", "b", "c"]]


def test_a_voter_does_not_leave_in_the_step_that_takes_its_last_partitions():
    ring, proposed = first_ring("abc"), []
    filled, adding = {name: ring.holdings(name) for name in "abc"}, retarget(ring, map(RingNode, "abcd"))
    ring = retarget(advance(adding, filled, dict.fromkeys("abcd", adding.epoch), 16), map(RingNode, "abc"))
    assert ring.holdings("d")
    for name in "abc":
        driver = Driver(name, lambda _now, ring: proposed.append(ring))
        driver.step(0.0, ring, filled, dict.fromkeys("abcd", ring.epoch), set("abcd"), config_voters=set("abcd"))
    assert [each.vacated() for each in proposed] == [{"d"}]


def test_a_request_knows_its_change_in_a_later_ring() -> None:
    request = Request(Change(weights=(("a", 2.0),)))
    ring = first_ring()
    proposed = request.next_ring(ring)
    assert proposed is not None
    assert request.next_ring(ring) is proposed
    later = replace(proposed, epoch=proposed.epoch + 3, target=None)
    assert request.next_ring(later) is None
    assert request.ring is later


def test_a_proposer_that_was_rolled_back_uses_no_ballot_again() -> None:
    ring, saved = first_ring(), [None]

    def first_prepare(stored: bytes | None, seed: int) -> bytes:
        sent: list[bytes] = []
        register = Register("a", stored, saved.append, lambda _, vote: sent.append(vote), print, random.Random(seed))
        register.follow(ring)
        register.propose(0.0, following(ring, 2.0))
        return sent[0]

    first_prepare(None, 0)
    snapshot = saved[-1]
    assert len({first_prepare(snapshot, seed) for seed in range(1, 20)}) == 19
