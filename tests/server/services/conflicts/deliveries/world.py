"""Runs histories in in-process regions, and delivers their updates in one of several ways."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import islice
from pathlib import Path

from everwrite.api.database import Database
from everwrite.crdt.batch import decode_batch
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.receiving.fused_groups import fuse_groups
from tests.server.services.conflicts.deliveries.histories import STEP_MS, STEPS, TTLS_MS, History, Step
from tests.server.services.conflicts.interleavings.wire import NOW_MS, case_names, encoded, run_cases
from tests.support.regions import Region, regions
from tests.support.stores import hide_ended_lifetimes, send_changes

# By the step before which they happen, the pairs of regions that exchange what they have.
Meetings = Mapping[int, Sequence[tuple[int, int]]]
# Every meeting takes this long in every way, so that the TTLs of later steps are equal.
MEETING_MS = 100


class World:
    """Regions with one simulated clock. `shown_apart`: by region, what it showed just before the last meeting.

    `sent_ms` has the times of the setup and of each step, and `read_ms` those of the readings.
    """

    def __init__(self, all_regions: list[Region]) -> None:
        self.regions, self._now_ms = all_regions, NOW_MS
        self.shown_apart: list[list[bytes]] = []
        self.sent_ms: list[int] = []
        self.read_ms: list[int] = []
        self._set_time(NOW_MS)

    def run(
        self, histories: Sequence[History], meetings: Meetings, way: Way, *, checks_stores: bool = True
    ) -> list[list[bytes]]:
        """What each history's key shows after the last meeting, and again as its TTLs end.

        Without `checks_stores` it neither verifies nor compacts, and leaves `shown_apart` empty.
        """
        names = list(islice(case_names(), len(histories)))
        reads = [(name, encoded(each.reads)) for name, each in zip(names, histories, strict=True)]
        self._send(names, [Step(0, each.setup) if each.setup else None for each in histories])
        self._converge()
        for region in self.regions:
            region.store.raise_horizon(region.store.applied)
        for at in range(STEPS + 1):
            self._pass_time(NOW_MS + (at + 1) * STEP_MS)
            if at == STEPS and checks_stores:
                self.shown_apart = [run_cases(region, reads) for region in self.regions]
            for first, second in meetings.get(at, ()):
                self._meet(way, self.regions[first].store, self.regions[second].store)
            if at < STEPS:
                self._send(names, [each.steps[at] for each in histories])
        self._converge()
        shown = []
        for wait_ms in (0, *TTLS_MS[1:]):
            self._pass_time(self._now_ms + wait_ms)
            self.read_ms.append(self._now_ms)
            if not checks_stores:
                self._reap(verifies=False)
                shown.append(run_cases(self.regions[0], reads))
                continue
            before = run_cases(self.regions[0], reads)
            self._reap()
            shown.append(run_cases(self.regions[0], reads))
            for each, old, new in zip(histories, before, shown[-1], strict=True):
                assert old == new, f"{each}: {old} becomes {new}"
            if not wait_ms:
                self._collect()
                assert run_cases(self.regions[0], reads) == shown[0]
        return [list(each) for each in zip(*shown, strict=True)]

    def by_log(self, sender: Database, receiver: Database) -> None:
        """Replay what the receiver lacks."""
        self._set_time(self._now_ms + 1)
        send_changes(sender, receiver)

    def by_fused_log(self, sender: Database, receiver: Database) -> None:
        """Replay it as one atomic group, as after a pull. Only for two regions."""
        self._set_time(self._now_ms + 1)
        batches = [decode_batch(batch) for batch in sender.changes(receiver.applied)]
        if batches:
            fused = fuse_groups(batches, sender.origin, receiver.applied.get(sender.origin, 0), sender.last_timestamp)
            assert fused is not None
            receiver.apply(fused)

    def by_resync(self, sender: Database, receiver: Database) -> None:
        """Send the states of the keys that have changed."""
        self._set_time(self._now_ms + 1)
        for batch in sender.resync_batches(receiver.applied):
            receiver.apply(batch)

    def by_anti_entropy(self, first: Database, second: Database) -> None:
        """Join the states that differ, in both directions."""
        self._set_time(self._now_ms + 1)
        asking, answering = Initiator(first), Responder(second)
        message = asking.start()
        while message is not None:
            message = asking.receive(answering.receive(message))

    def _reap(self, *, verifies: bool = True) -> None:
        """Remove what has expired."""
        first, *others = (region.store for region in self.regions)
        assert not verifies or first.verify().ok, first.verify()
        while first.reap_expired(1 << 30, bound=ExpiryBound(self._now_ms, first.applied), defer_foreign=False):
            pass
        for other in others:
            send_changes(first, other)

    def _collect(self) -> None:
        """Compact the first region. It must not change what anybody shows."""
        stores = [region.store for region in self.regions]
        stores[0].raise_horizon(stores[0].applied)
        stores[0].compact()
        assert stores[0].verify().ok, stores[0].verify()
        assert len({store.digest() for store in stores}) == 1

    def _set_time(self, now_ms: int) -> None:
        self._now_ms = now_ms
        for region in self.regions:
            region.store.set_time(now_ms)

    def _pass_time(self, now_ms: int) -> None:
        """Also do what a node's timer does whatever the other nodes report."""
        self._set_time(now_ms)
        for region in self.regions:
            hide_ended_lifetimes(region.store)

    def _send(self, names: list[bytes], steps: list[Step | None]) -> None:
        self.sent_ms.append(self._now_ms)
        for number, region in enumerate(self.regions):
            mine = [(name, step) for name, step in zip(names, steps, strict=True) if step and step.region == number]
            run_cases(region, [(name, encoded_step(step)) for name, step in mine])

    def _meet(self, way: Way, first: Database, second: Database) -> None:
        end_ms = self._now_ms + MEETING_MS
        while True:
            way(self, first, second)
            if first.applied == second.applied and not (first.repair_queue or second.repair_queue):
                break
            assert self._now_ms < end_ms, "the repairs do not end"
        assert first.digest() == second.digest()
        self._set_time(end_ms)

    def _converge(self) -> None:
        first, *others = (region.store for region in self.regions)
        for other in others * len(others) * 2:
            self._meet(log, first, other)
        assert all(other.applied == first.applied for other in others)


Way = Callable[[World, Database, Database], None]


def log(world: World, first: Database, second: Database) -> None:
    world.by_log(first, second)
    world.by_log(second, first)


def states_then_log(world: World, first: Database, second: Database) -> None:
    world.by_resync(first, second)
    world.by_log(second, first)


def log_then_states(world: World, first: Database, second: Database) -> None:
    world.by_log(first, second)
    world.by_resync(second, first)


def states(world: World, first: Database, second: Database) -> None:
    world.by_resync(first, second)
    world.by_resync(second, first)


def anti_entropy(world: World, first: Database, second: Database) -> None:
    world.by_anti_entropy(first, second)
    log(world, first, second)


def log_backwards(world: World, first: Database, second: Database) -> None:
    log(world, second, first)


def fused_log(world: World, first: Database, second: Database) -> None:
    world.by_fused_log(first, second)
    world.by_fused_log(second, first)


OTHER_WAYS = (states_then_log, log_then_states, states, anti_entropy, log_backwards)


@contextmanager
def new_world(directory: Path, count: int, policy: str, *, finalized: bool = True) -> Iterator[World]:
    """`count` empty regions under a merge policy. Unless `finalized`, they write TTLs as release 0.6 does."""
    with regions(directory, count, shared=True) as all_regions:
        for region in all_regions:
            region.store.set_policies({b"s": policy})
            region.store.enable_lifetime_records(finalized)
        yield World(all_regions)


@cache
def encoded_step(step: Step) -> bytes:
    commands = step.operation.replace("@", str(step.region + 1)).strip("[]").split(" / ")
    return encoded(("multi", *commands, "exec") if step.operation.startswith("[") else tuple(commands))
