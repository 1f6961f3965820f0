"""Takes one node through the stages of each erasure. No node leads: each reads the others' marks in the log."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import accumulate, filterfalse
from secrets import token_hex
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from everwrite.crdt.clock import covers, merge
from everwrite.crdt.database_keys import RECORD_MARK
from everwrite.errors import EverwriteError, StorageError
from everwrite.replica.space.erasing import drop_old_keys, purge_tombstones, stored_names
from everwrite.replica.space.shredding import drop_keys
from everwrite.server.commands.handlers.internal.erasures import (
    POSTED,
    Erasure,
    Mark,
    Order,
    Repeat,
    Stage,
    orders_in,
    post_order,
)
from everwrite.server.common.placement.barrier import awaited_nodes
from everwrite.server.common.util.cadence import poll_interval
from everwrite.server.control.erasure.local_stages import LocalStages
from everwrite.server.replication.protocol.replicated_store import rolled_back_origin
from everwrite.server.replication.protocol.reports import origin_names

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.internal.loading import Words
    from everwrite.server.control.healing.shredding import Shredding
    from everwrite.server.replication.replicator.replication import Replicator
    from everwrite.server.requests.homes.home_table import HomeTable

__all__ = ["ErasureAgent"]

logger = logging.getLogger("everwrite.erasure")
audit = logging.getLogger("everwrite.audit")

RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 30.0
# A node that returns first takes its backlog, so that its deletes do not compete with newer values in there.
BACKLOG_SECONDS: Final = 60.0
# Without progress for so long, an erasure waits for an operator, and polling slows down.
BUSY_SECONDS: Final = 30.0
# After so long, a node removes the values without waiting for the others. That costs a second rewrite of its files.
STALLED_SECONDS: Final = 60.0
READERS_SECONDS: Final = 5.0
# Nodes that join later must not repeat every dry run.
DRY_RUN_MS: Final = 3_600_000
# The names that a node keeps in memory of each dry run, and the number of those runs.
LISTED_KEYS: Final = 1000
LISTED_BYTES: Final = 256 << 10
LISTED_RUNS: Final = 4


class _Sources(NamedTuple):
    """What can bring further old values to a node."""

    unswept: tuple[tuple[int, int], ...] = ()  # its positions in the logs of data nodes without a SWEPT mark
    is_fenced: bool = False  # late records can appear at any time


@dataclass(eq=False)
class _Job:
    order: Order
    erasure: Erasure
    matches: Callable[[bytes], bool]
    reached: int
    changed_at: float
    deleted: int = 0
    has_dropped: bool = False
    swept_by: dict[int, int] | None = None  # the SWEPT marks as of the last scan that found nothing
    horizon: dict[int, int] = field(default_factory=dict)  # what its tombstones wait for
    set_aside: list[str] | None = None  # once the files are rewritten
    retry_at: float = -math.inf
    sources: _Sources = field(default_factory=_Sources)
    scanned: tuple[_Sources, bool] | None = None  # `sources` at the last scan, and whether that found nothing
    shredded_after: tuple[_Sources, bool] | None = None  # `scanned` when the last rewrite began

    @property
    def values_removed(self) -> bool:
        return self.shredded_after == self.scanned == (self.sources, True) and not self.sources.is_fenced

    @property
    def awaits_drop(self) -> bool:
        """A repeat drops its keys at once, without waiting for the backlog."""
        return isinstance(self.order, Repeat) and not (self.reached or self.has_dropped)

    @property
    def is_scanned(self) -> bool:
        return self.scanned is not None and self.scanned[0] == self.sources

    def is_stalled(self) -> bool:
        return trio.current_time() > self.changed_at + STALLED_SECONDS

    def shreds_early(self) -> bool:
        is_due = self.reached < Stage.SHREDDED and self.is_scanned and self.shredded_after != self.scanned
        return is_due and self.is_stalled()

    def postpone(self) -> None:
        now = trio.current_time()
        self.retry_at = now + min(max(RETRY_SECONDS, (now - self.changed_at) / 4), RETRY_SECONDS_MAX)


class ErasureAgent:
    """Runs this node's erasures. `run_commands` is that of `KeyJobs`. `flush()` sends what the agent has logged.

    Attributes:
        listed: By id, the first stored keys that recent dry runs have found. The log would take them to all regions.
        watchers: Called with an erasure's test of stored keys when this node learns of it, and when it is complete.
        is_suspect: The store is a copy, or has just found that it was rolled back, so it may have erased keys.
    """

    def __init__(
        self,
        replicator: Replicator,
        homes: HomeTable,
        shredding: Shredding,
        run_commands: Callable[[list[Words]], Awaitable[list[object]]],
        flush: Callable[[], object],
    ) -> None:
        self._replicator, self._membership, self._homes = replicator, replicator.membership, homes
        self._store, self._shredding, self._run_commands, self._flush = shredding.store, shredding, run_commands, flush
        self._collection = replicator.expiry.collection
        self.listed: dict[str, list[bytes]] = {}
        self.watchers: list[Callable[[Callable[[bytes], bool]], object]] = [self._unlist]
        self._jobs: dict[str, _Job] = {}
        self._known: set[str] = set()
        self._posted: object = []
        self._is_shredding = False
        self._stages = LocalStages(self._store)
        self._repeated: set[str] = set()  # the salts of the repeats that this process has ordered
        self.is_suspect = not self._stages.is_new and rolled_back_origin(self._store) >= self._store.predecessor.origin
        self._started_at = math.inf
        self._inherited: set[str] = set()  # the ids of the orders from before this start
        with suppress(StorageError):
            self._inherited = {order.id for order in orders_in(self._store) if not order.dry_run}

    def may_have_erased_keys(self) -> bool:
        """Whether an earlier copy of the store has yet to drop the keys of the erasures that have arrived."""
        if self._stages.is_new:
            return False
        with suppress(StorageError):  # the healer reports it
            if self._store.system_items(POSTED) != self._posted:
                return True
        return any(job.awaits_drop for job in self._jobs.values())

    def unfinished(self) -> list[Order]:
        """The erasures that are not known to be complete."""
        return [job.order for job in self._jobs.values() if not job.order.dry_run]

    async def step(self, nursery: trio.Nursery) -> float | None:
        """Take new orders, and advance each erasure."""
        with suppress(StorageError):  # the healer reports it
            self._take_orders()
        due = []
        for job in [job for job in self._jobs.values() if job.retry_at <= trio.current_time()]:
            with self._retried([job]):
                due += [job] * await self._advance(job)
        # Apart, so that a long rewrite does not delay the deletes of the next erasure.
        due = [job for job in due if job.set_aside is None]
        stalled = [job for job in self._jobs.values() if job.shreds_early() and job not in due]
        if (due or stalled) and not self._is_shredding:
            self._is_shredding = True
            nursery.start_soon(self._shred, due, stalled)
        now = trio.current_time()
        self._started_at = min(self._started_at, now)
        is_busy = any(now < job.changed_at + BUSY_SECONDS for job in self._jobs.values())
        is_busy |= self.is_suspect and now < self._started_at + BUSY_SECONDS
        return poll_interval(busy=is_busy) if is_busy or self._jobs else None

    def _take_orders(self) -> None:
        if (posted := self._store.system_items(POSTED)) == self._posted:
            return
        for order in orders_in(self._store, repeats=True):
            if order.id not in self._known:
                self._repeat_if_behind(order)
                self._take(order)
        self._posted = posted

    def _take(self, order: Order) -> None:
        erasure = Erasure(self._store, order.id)
        if not erasure.marks(Stage.COMPLETE):
            self._jobs[order.id] = _Job(order, erasure, order.matcher(), erasure.own_stage(), trio.current_time())
        self._known.add(order.id)
        for watcher in () if order.dry_run else self.watchers:
            watcher(order.matcher())

    def _unlist(self, matches: Callable[[bytes], bool]) -> None:
        self.listed = {name: [*filterfalse(matches, keys)] for name, keys in self.listed.items()}

    def _repeat_if_behind(self, order: Order) -> None:
        """Order an erasure again if it has gone on without this directory, which is then an earlier copy."""
        if not self._stages.is_behind(order):
            return
        has_data = self._membership.stores or self._store.key_count() > 0
        if has_data and order.salt not in self._repeated and not self._stages.is_newer_than(order):
            repeat = Erasure(self._store, order.id).repeat(order, token_hex(8), self._store.now_ms())
            post_order(self._store, repeat)
            self._store.durable_vector_now()
            self._repeated.add(order.salt)
            self._take(repeat)
            self._flush()
            audit.warning(
                "the data directory is older than erasure %s, which erasure %s repeats [event=erasure_repeated]",
                order.salt, repeat.id,
            )  # fmt: skip
        self._stages.record(order, Stage.COMPLETE)

    @contextmanager
    def _retried(self, jobs: list[_Job]) -> Iterator[None]:
        try:
            yield
        except EverwriteError as error:
            # Its text may name a key.
            cause = type(error).__name__ if isinstance(error, StorageError) else "a failed delete"
            for job in jobs:
                logger.warning("erasure %s has to wait: %s [event=erasure_stalled]", job.order.id, cause)
                job.postpone()
                with suppress(StorageError):
                    self._note(job, f"retrying after {cause}: see `everwrite status`")

    async def _advance(self, job: _Job) -> bool:
        """Do what is possible now. Returns whether the files are due to be rewritten."""
        self._repeat_if_behind(job.order)
        job.reached = max(job.reached, job.erasure.own_stage())  # after a rollback, peers return its marks
        if job.awaits_drop:
            await self._sweep(job, deletes=False)
            job.has_dropped = True
        is_counted = job.order.dry_run and (job.reached or self._store.now_ms() > job.order.at_ms + DRY_RUN_MS)
        if is_counted or job.erasure.marks(Stage.COMPLETE):
            del self._jobs[job.order.id]
            if not job.order.dry_run:
                for watcher in self.watchers:
                    watcher(job.matches)
                audit.info("erasure %s is complete [event=erasure_complete]", job.order.id)
        elif not self._membership.stores:
            pass
        elif not job.reached:
            is_informed = not (self._has_backlog() or self._may_be_outdated(job))
            if is_informed or trio.current_time() > job.changed_at + BACKLOG_SECONDS:
                await self._sweep(job)
                self._reach(job, Stage.SWEPT, job.deleted)
        elif job.reached == Stage.SWEPT:
            await self._clean(job)
        elif not self._all_reached(job):
            job.scanned = job.scanned or (job.sources, True)  # after a restart
        elif job.reached == Stage.CLEAN:
            await self._purge(job)
        elif job.reached == Stage.SHREDDED:
            self._reach(job, Stage.COMPLETE)
        elif job.set_aside is None:
            return True
        elif left := sorted({*job.set_aside} & {*self._shredding.set_aside()}):
            self._note(job, f"keeping old files: delete {', '.join(left)} in its data directory")
        else:
            self._reach(job, Stage.SHREDDED)
        return False

    def _has_backlog(self) -> bool:
        links = [peer.receiver.session.hello for peer in self._replicator.peers if peer.receiver]
        return not all(covers(self._store.applied, {h.origin: h.applied.get(h.origin, 0)}) for h in links if h)

    def _may_be_outdated(self, job: _Job) -> bool:
        """Whether the order is from before this start, and the peers' logs may yet show that it has ended.

        After a rollback, a delete would then override the values that were written since.
        """
        if job.order.id not in self._inherited or not len(peers := self._replicator.peers):
            return False
        ends = {peer.origin: peer.acked.get(peer.origin, 0) for peer in peers if peer.origin is not None}
        return not (self._replicator.has_recovered() and covers(self._store.applied, ends))

    def _all_reached(self, job: _Job) -> bool:
        """Whether every data node has marked this node's stage, and all their earlier writes are here."""
        stage, own = Stage(job.reached), self._membership.identity
        marks, stores = job.erasure.marks(stage), self._collection.reporters()
        stores[f"{own.region}/{own.node}"] = self._store.store_id
        return (
            bool(self._collection.epochs())
            and self._membership.quiet()
            and not awaited_nodes(self._membership.rings(), lambda node: stores.get(node) in marks)
            and covers(self._store.applied, job.erasure.positions(stage))
        )

    # -- stages

    async def _clean(self, job: _Job) -> None:
        # Until a fence is closed, old writes may still turn up in late records.
        is_last = self._all_reached(job) and not self._homes.guards
        swept_by = job.erasure.positions(Stage.SWEPT)
        if job.sources != (sources := self._sources(swept_by)):
            job.sources, job.changed_at = sources, trio.current_time()
        if swept_by == job.swept_by and not is_last and (job.is_scanned or not job.is_stalled()):
            self._note(job, "waiting for a former home's late writes" if self._homes.guards else "")
            return
        obstacle = await self._sweep(job)
        if obstacle and job.scanned != (sources, False):
            job.changed_at = trio.current_time()
        job.scanned = sources, not obstacle
        if obstacle:
            job.swept_by = None
            self._note(job, obstacle)
            job.postpone()
        elif is_last:
            self._reach(job, Stage.CLEAN, job.deleted)
        else:
            job.swept_by = swept_by

    def _sources(self, swept_by: dict[int, int]) -> _Sources:
        members = {(region, node) for region, ring in self._membership.rings().items() for node in ring.data_nodes()}
        swept, applied = {origin >> 16 for origin in swept_by}, self._store.applied
        origins = (o for o, place in origin_names(self._store).items() if place in members and o >> 16 not in swept)
        return _Sources(tuple((origin, applied.get(origin, 0)) for origin in origins), bool(self._homes.guards))

    async def _sweep(self, job: _Job, *, deletes: bool = True) -> str:
        """Have the leaders delete the keys with old writes. Returns a note, or an empty one if there were none.

        A repeat drops the keys that have only old writes, since a delete could override a new value on its way here.
        """
        residency, note, start = self._membership.residency, "", b""
        while page := await self._shredding.offload(self._next_page, start, job.matches, job.erasure.deletes):
            keys, start = page
            if job.order.dry_run:
                self._count(job, keys)
                continue
            if isinstance(job.order, Repeat):
                dropped = {*await self._shredding.offload(drop_old_keys, self._store, keys, dict(job.order.cuts))}
                job.deleted += sum(not key.startswith(RECORD_MARK) for key in dropped)
                keys = [key for key in keys if deletes and key not in dropped]
            # No link brings a delete for a last copy that this region may not store.
            unsent = residency.plan.unsent(residency.region)
            if strays := [key for key in keys if key in unsent]:
                await self._shredding.offload(drop_keys, self._store, strays)
                job.deleted += sum(not key.startswith(RECORD_MARK) for key in strays)
                keys = [key for key in keys if key not in unsent]
            own = [key for key in keys if self._homes.home_of(key) is None and residency.allows(residency.region, key)]
            if len(own) < len(keys):
                note = "waiting for the region that writes the keys to delete them"
                for region in sorted(self._membership.left_out.intersection(map(self._homes.home_of, keys)))[:1]:
                    note = f"waiting for the expelled region {region}: take over its database, or move the keys' home"
            if own:
                replies = await self._run_commands([(b"EW.ERASE", key, key, job.order.id.encode()) for key in own])
                done = (key for key, reply in zip(own, replies, strict=True) if reply == 1)
                job.deleted += sum(not key.startswith(RECORD_MARK) for key in done)
                note = note or "deleting the keys"
        return note

    def _count(self, job: _Job, keys: list[bytes]) -> None:
        live = [key for key in keys if not key.startswith(RECORD_MARK) and self._store.kind(key) != "none"]
        job.deleted += len(live)
        if live:
            names = [*self.listed.get(job.order.id, ()), *live][:LISTED_KEYS]
            self.listed[job.order.id] = names[: sum(size <= LISTED_BYTES for size in accumulate(map(len, names)))]
            self.listed = dict([*self.listed.items()][-LISTED_RUNS:])

    def _next_page(self, start: bytes, *tests: Callable[[bytes], bool]) -> tuple[list[bytes], bytes] | None:
        """Those of the next stored keys that pass all tests, and the start of the following page."""
        if not (names := stored_names(self._store, start)):
            return None
        start = names[-1] + b"\0"
        for test in tests:
            names = [*filter(test, names)]
        return names, start

    async def _purge(self, job: _Job) -> None:
        # The horizon needs a report also from nodes that hold none of the keys.
        self._replicator.report_soon()
        self._collection.look_soon()
        self._flush()
        if covers(self._store.horizon, job.horizon):
            until, offload = max(job.erasure.positions(Stage.CLEAN).values()), self._shredding.offload
            while self._store.free_deleted():
                await trio.lowlevel.checkpoint()
            job.horizon, rewritten, start = {}, 0, b""
            while page := await offload(self._next_page, start, job.matches):
                keys, start = page
                needed, newer = await offload(purge_tombstones, self._store, keys, until) if keys else ({}, [])
                job.horizon = merge(job.horizon, needed)
                rewritten += sum(not key.startswith(RECORD_MARK) for key in newer)
            if not job.horizon:
                self._reach(job, Stage.PURGED, rewritten)
                return
        self._note(job, "waiting for garbage collection")
        job.postpone()

    async def _shred(self, due: list[_Job], stalled: list[_Job]) -> None:
        """Rewrite the files. Of the `stalled` erasures, the tombstones stay."""
        scans = {job: job.scanned for job in (*due, *stalled)}

        def matches(key: bytes) -> bool:
            return any(job.matches(key) for job in scans)

        def tell(text: str) -> None:
            for job in due:
                self._note(job, text)

        for job in stalled:
            job.changed_at = trio.current_time()  # paces the attempts after a failure
        with self._retried([*scans]):
            await self._shredding.run(matches, tell, READERS_SECONDS)
            for job, scanned in scans.items():
                job.shredded_after = scanned
                if job in due:
                    job.set_aside = self._shredding.set_aside()
                else:
                    self._note(job)
        self._is_shredding = False

    # -- marks

    def _reach(self, job: _Job, stage: Stage, keys: int = 0) -> None:
        # Before the mark, so that a crash repeats the line instead of losing it.
        if stage is Stage.SWEPT and not job.order.dry_run:
            audit.info("erasure %s has begun [event=erasure_begun]", job.order.id)
        self._note(job, "")
        self._stages.record(job.order, stage)
        job.erasure.mark(stage, Mark(str(self._membership.identity), keys))
        self._store.durable_vector_now()
        job.reached, job.changed_at, job.deleted = stage, trio.current_time(), 0
        self._flush()

    def _note(self, job: _Job, text: str | None = None) -> None:
        """Log what the node is doing, by default the same as before, and whether its values are gone."""
        before = job.erasure.marks(Stage.NOTE).get(self._store.store_id, Mark(str(self._membership.identity)))
        removed = job.values_removed and not self._shredding.set_aside()
        if (mark := Mark(before.node, text=before.text if text is None else text, values_removed=removed)) != before:
            job.erasure.mark(Stage.NOTE, mark)
            self._flush()
