"""Test doubles for the unit tests of `GlobalQuorum` and `Serial`, which script each message and have no log.

tests/simulation/scenarios/levels.py runs these protocols on whole nodes.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import trio
import trio.testing

from everwrite.api.database import Database
from everwrite.errors import EverwriteError, ReadTimeout, WriteTimeout
from everwrite.replica.repair.read_repair import question_about
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_kinds import HOLD, REGION
from everwrite.server.requests.quorum.global_quorum import GlobalQuorum
from everwrite.server.requests.quorum.serial import Serial
from everwrite.server.requests.rpc.node_choice import TIMED, NodeChoice
from everwrite.server.requests.rpc.region_calls import Reach
from everwrite.server.requests.rpc.rpc import Outcome
from tests.support.stores import open_store

EPOCH_MS = 1_700_000_000_000
SECONDS = 1.0
# How far each clock may be off.
SKEW_MS = 200


class WorldNode:
    """One node, as `GlobalQuorum` knows its own region."""

    def __init__(self, world: World, region: str, name: str, number: int, skew_ms: int) -> None:
        self.world = world
        self.region = region
        self.node = name
        self.skew_ms = skew_ms
        drift_ms = 2 * world.skew_ms
        self.store = open_store(number, now_ms=EPOCH_MS + skew_ms, max_clock_drift_ms=drift_ms + 100)
        self.choice = NodeChoice(dict)
        self.reach = Reach(region, self.reachable, self.call, self.pass_on, self.choice)
        # What ends when it does, and until when it stands still.
        self.scopes: set[trio.CancelScope] = set()
        self.paused_until = 0.0
        self.begin()

    def begin(self) -> None:
        """Know nothing but what is stored."""
        self.across = GlobalQuorum(
            self.store,
            self,
            self.reach,
            joined=lambda: None,
            patience=SECONDS,
            dispute_ms=self.world.dispute_ms,
        )
        self.serial = Serial(
            self.store,
            self,
            self.reach,
            joined=lambda: None,
            patience=SECONDS,
            drift_ms=2 * self.world.skew_ms,
            chance=self.world.random.random,
        )

    async def restart(self) -> None:
        """End what it does, forget what is only in memory, and begin anew."""
        for scope in list(self.scopes):
            scope.cancel()
        await trio.testing.wait_all_tasks_blocked()
        self.at_its_time()
        self.begin()
        self.world.nursery.start_soon(self.run)

    async def run(self) -> None:
        """What it does by itself."""
        with self.running():
            await self.serial.run()

    @contextmanager
    def running(self) -> Iterator[trio.CancelScope]:
        """What happens on it, until it ends."""
        with trio.CancelScope() as scope:
            self.scopes.add(scope)
            try:
                yield scope
            finally:
                self.scopes.discard(scope)

    def reachable(self) -> dict[str, list[str]]:
        world = self.world
        self.at_its_time()  # or retries that reach no other node would never see time pass
        return {
            region: [name for name in names if not world.is_cut(self.node, name)]
            for region, names in world.regions.items()
            if region != self.region
        }

    def serves(self, key: bytes) -> bool:
        return True

    def has_leader(self, key: bytes) -> bool:
        return False

    def stores(self, key: bytes) -> bool:
        return True

    def vouches(self, key: bytes) -> bool:
        return True

    def partition_of(self, key: bytes) -> int:
        return 0

    def write_sets(self, key: bytes) -> Sequence[Sequence[str]]:
        return (self.world.regions[self.region],)

    async def pass_on(self, key: bytes, kind: int, payload: bytes, *, writes: bool, seconds: float) -> bytes:
        raise AssertionError("every node serves every key")

    def note_joined(self, keys: Sequence[bytes]) -> None:
        """These regions have no leaders."""

    async def include_leader(self, keys: Sequence[bytes], seconds: float, *, stored: bool = True) -> None:
        """These regions have no leaders."""

    async def read_quorum(self, keys: Sequence[bytes], seconds: float) -> None:
        """Join what a majority of the region has."""
        await self.reach_others(seconds, partial(self.fetch, list(keys)))

    async def fetch(self, keys: list[bytes], other: WorldNode) -> None:
        question = self.store.question(keys)
        await self.world.travel(self.node, other.node)
        states = other.at_its_time().answer(question)
        await self.world.travel(other.node, self.node)
        self.at_its_time().join_states(states)

    async def hold(self, key: bytes, other: WorldNode) -> None:
        states = self.store.answer(question_about(key, {}))
        await self.world.travel(self.node, other.node)
        other.at_its_time().join_states(states)
        await self.world.travel(other.node, self.node)

    async def reach_others(self, seconds: float, action: Callable[[WorldNode], Awaitable[None]]) -> None:
        """Do something with so many others of the region that they and this one are a majority."""
        names = self.world.regions[self.region]
        done: list[str] = []
        needed = quorum_of(len(names)) - 1

        async def one(name: str) -> None:
            await action(self.world.nodes[name])
            done.append(name)
            if len(done) >= needed:
                nursery.cancel_scope.cancel()

        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for name in names if needed else ():
                    if name != self.node:
                        nursery.start_soon(one, name)
        if len(done) < needed:
            raise ReadTimeout("too few replicas", received=len(done) + 1, required=needed + 1)

    def at_its_time(self) -> Database:
        """Its store, at the time that its clock shows."""
        self.store.set_time(self.world.now_ms() + self.skew_ms)
        return self.store

    async def call(self, name: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        """Have another node do something, over links that lose what is on its way when they are cut.

        It does so whether or not anybody still waits for it.
        """
        answers: list[Outcome] = []
        answered = trio.Event()
        begun = trio.current_time()

        async def ask() -> None:
            await self.world.travel(self.node, name)
            outcome = await self.world.nodes[name].serve(kind, payload, max(0.001, seconds))  # as `Remote` does
            await self.world.travel(name, self.node)
            now = trio.current_time()
            if kind in TIMED:
                self.choice.answered(now, name, kind, now - begun, len(payload))
            answers.append(outcome)
            answered.set()

        self.world.nursery.start_soon(ask)
        if kind in TIMED and (patience := self.choice.late_after(name, kind, len(payload))) < seconds:
            with trio.move_on_after(patience) as scope:
                await answered.wait()
            if scope.cancelled_caught:
                self.choice.late(trio.current_time(), name)
        with trio.move_on_at(begun + seconds):
            await answered.wait()
            self.at_its_time()
            return answers[0]
        return Outcome(None)

    async def serve(self, kind: int, payload: bytes, seconds: float) -> Outcome:
        """Do what another node asks for."""
        self.at_its_time()
        servers = {REGION: self.across.serve, HOLD: self.across.take, **self.serial.servers}
        with self.running(), trio.move_on_after(seconds):
            try:
                return Outcome(await servers[kind](payload, seconds))
            except WriteTimeout:
                return Outcome(None)
            except EverwriteError as error:
                return Outcome(None, str(error), sent=False)
        return Outcome(None)

    async def operate(self, key: bytes, value: bytes | None) -> bytes | None:
        """Write a value, or read one, as the server's sessions do it; the value."""

        attempts = 0

        async def command(level: Level, seconds: float) -> bytes:
            nonlocal attempts
            attempts += 1
            # It has to wait for its turn.
            await trio.sleep(self.world.random.expovariate(1 / 0.001))
            store = self.at_its_time()
            if value is None:
                return b"$" + (self.store.get(key) or b"")
            await self.read_quorum([key], seconds)
            store = self.at_its_time()
            store.put(key, value)
            try:
                await self.reach_others(seconds, partial(self.hold, key))
            except ReadTimeout:
                raise WriteTimeout("too few replicas", received=1, required=2) from None
            return b"+OK"

        self.at_its_time()
        reply = await self.across.run(
            [key], SECONDS, command, writes=value is not None, overwrites=None if value is None else {key: value}
        )
        assert reply is not None
        self.world.outcomes["written again"] += value is not None and attempts > 1
        return value if value is not None else reply[1:] or None


class World:
    """Regions, and the links that are cut between their nodes."""

    nursery: trio.Nursery
    # How many nodes the regions may have.
    sizes: Sequence[tuple[int, ...]] = ((1, 1, 1), (1, 1, 1), (3, 3, 3), (3, 1, 2), (1, 1), (3, 1, 1, 1, 1))

    def __init__(self, seed: int) -> None:
        self.skew_ms = skew_ms = SKEW_MS
        self.random = random.Random(seed)
        choice = self.random
        sizes = choice.choice(self.sizes)
        # Below 0 each write dares to do without asking first.
        self.dispute_ms = choice.choice([1000, 100, -(10**9)])
        self.regions = {f"r{region}": [f"r{region}-{n}" for n in range(size)] for region, size in enumerate(sizes)}
        self.nodes = {
            name: WorldNode(self, region, name, number + 1, choice.randint(-skew_ms, skew_ms))
            for number, (region, name) in enumerate((r, name) for r, names in self.regions.items() for name in names)
        }
        # How many messages are lost.
        self.loss = choice.choice([0.002, 0.002, 0.05])
        self.outcomes: Counter[str] = Counter()
        self.cuts: set[frozenset[str]] = set()

    def now_ms(self) -> int:
        return EPOCH_MS + round(trio.current_time() * 1000)

    def is_cut(self, one: str, other: str) -> bool:
        return frozenset((one.partition("-")[0], other.partition("-")[0])) in self.cuts or (
            frozenset((one, other)) in self.cuts
        )

    async def travel(self, one: str, other: str) -> None:
        """A message is under way; one that is lost never arrives."""
        near = one.partition("-")[0] == other.partition("-")[0]
        await self.turn_of(one)
        await trio.sleep(self.random.expovariate(1 / (0.001 if near else 0.04)))
        await self.turn_of(other)
        if self.is_cut(one, other) or self.random.random() < self.loss:
            await trio.sleep_forever()

    async def turn_of(self, name: str) -> None:
        """Wait until a node doesn't stand still."""
        if self.nodes[name].paused_until > trio.current_time():
            await trio.sleep_until(self.nodes[name].paused_until)


def run_in_virtual_time(seed: int, main: Callable[[], Awaitable[None]]) -> None:
    """Run something with trio; the same seed gives the same."""
    # The order in which trio runs tasks that are ready is its own secret otherwise.
    scheduler: Any = trio._core._run
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING = True
    scheduler._r.seed(seed)
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def value_of(reply: bytes) -> bytes | int | None:
    """A reply in RESP3: a bulk string, a number or nothing."""
    if reply.startswith(b"_"):
        return None
    if reply.startswith(b":"):
        return int(reply[1:])
    assert reply.startswith(b"$"), reply
    return reply.partition(b"\r\n")[2][:-2]
