"""Copies, deletes and lists the keys of one generation. Each partition's keys are read at one of its replicas."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import hiredis
import msgspec
import trio
from msgspec.structs import replace

from everwrite.api.snapshot import FrozenDatabase
from everwrite.bindings import access
from everwrite.bindings.late_writes import written_after
from everwrite.crdt.database_keys import RECORD_MARK, database_of, database_prefix, is_regional_id, recorded_key
from everwrite.crdt.tokens import lack_of
from everwrite.server.commands.handlers.loading import Words, commands_for
from everwrite.server.commands.handlers.once_commands import moved_record
from everwrite.server.common.settings.consistency import Level
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.messages import Clear, Copy, Done, Job, LateKey, ListLate
from everwrite.server.replication.protocol.request_kinds import INSTANCES
from everwrite.server.requests.quorum.remote import request_in
from everwrite.server.requests.quorum.rpc import Outcome, call_peers, everybody
from everwrite.server.requests.scatter.sweeps import TRANSIENT

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.database_moves.early_states import EarlyStates
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.remote import Remote

__all__ = ["KeyJobs"]

JOB_SECONDS: Final = 3600.0
# For writes that another node has to replicate to this one.
CATCH_UP_SECONDS: Final = 15.0
BATCH_SECONDS: Final = 10.0
BATCH_ATTEMPTS: Final = 20
RETRY_SECONDS: Final = 0.5
BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 1 << 20
PAGE_KEYS: Final = 5000
KEY_BYTES_MAX: Final = 65536
UNFILLED: Final = "it does not have all keys of its partitions"

_DONE: Final = msgspec.msgpack.Decoder(Done)


class KeyJobs:
    """Runs jobs in this region. They write as a client would, at LOCAL_QUORUM."""

    def __init__(
        self, store: Database, coordination: Coordination, remote: Remote, arrivals: Arrivals, early: EarlyStates
    ) -> None:
        self._store, self._coordination, self._remote, self._arrivals = store, coordination, remote, arrivals
        self.early = early

    async def run_everywhere(self, job: Job) -> list[Done]:
        """Run a job on all partitions, and return the result of each share. Raises `Unavailable`."""
        done: list[Done] = []
        unfilled: set[str] = set()
        shares = self._coordination.shares()
        while shares:
            replies = await call_peers(partial(self._send, job, shares), everybody(shares))
            for node, failure in replies.failures.items():
                if not failure.refused.startswith(UNFILLED):
                    raise refused(f"{node}: {failure.refused or 'no answer'}")
            done += replies.answers.values()
            unfilled.update(replies.failures)
            left = [partition for node in replies.failures for partition in shares[node]]
            shares = self._coordination.shares(left, without=unfilled)
        if shares is None:
            raise refused("a partition has no reachable, complete replica in this region")
        return done

    async def _send(self, job: Job, shares: Mapping[str, frozenset[int]], node: str, _seconds: float) -> Done | Outcome:
        payload = msgspec.msgpack.encode(replace(job, partitions=shares[node]))
        outcome = await self._remote.ask(node, INSTANCES, payload, JOB_SECONDS)
        return _DONE.decode(outcome.data) if outcome.data else Outcome(None, outcome.refused)

    async def run_here(self, job: Job) -> Done:
        """Run a job on its partitions. Raises an `EverwriteError`."""
        self._check_filled(job)
        if isinstance(job, ListLate):
            listed = await trio.to_thread.run_sync(self._list_late, job)
            self._check_filled(job)
            return listed
        with trio.move_on_after(CATCH_UP_SECONDS):
            await self._arrivals.reach(job.positions)
        if not job.force and lack_of(self._store.applied, job.positions):
            raise refused("writes that other nodes hold have not replicated here yet: try again, or add --force")
        if isinstance(job, Copy):
            await self.early.fetch(job)
        self._check_filled(job)
        # One cut of the logs, although writes of a returning region may arrive meanwhile.
        frozen = FrozenDatabase.of(self._store)
        try:
            return Done(await self._write(frozen, job), dict(frozen.applied))
        finally:
            frozen.let_go()

    def _check_filled(self, job: Job) -> None:
        # The applied vector does not show it: a node that bootstraps follows the logs before it has the older keys.
        if self._coordination.shares(job.partitions) != {self._coordination.node: job.partitions}:
            raise refused(UNFILLED)

    async def _write(self, frozen: Database, job: Copy | Clear) -> int:
        skipped, count = len(database_prefix(job.database)), 0

        def commands() -> Iterator[Words]:
            nonlocal count
            for key, _ in _keys(frozen, database_prefix(job.database), b""):
                if self._coordination.partition_of(key) in job.partitions:
                    count += 1
                    name = key[skipped:]
                    yield from commands_for(frozen, key, name) if isinstance(job, Copy) else [(b"DEL", name)]

        await self._run_all(job.target if isinstance(job, Copy) else job.database, commands())
        if isinstance(job, Copy) and not is_regional_id(job.database):
            await self._run_all(0, self._record_copies(frozen, job))
        return count

    def _record_copies(self, frozen: Database, job: Copy) -> Iterator[Words]:
        """The commands that give the copied keys their records of EW.ONCE, so that retries are still recognized."""
        skipped, prefix = len(database_prefix(job.database)), database_prefix(job.target)
        for record, _ in _keys(frozen, RECORD_MARK, b""):
            key = recorded_key(record)
            if database_of(key) == job.database and self._coordination.partition_of(record) in job.partitions:
                name = moved_record(record, prefix + key[skipped:], self._coordination.partition_bits)
                if len(name) <= KEY_BYTES_MAX:
                    yield from commands_for(frozen, record, name)

    async def _run_all(self, database: int, commands: Iterable[Words]) -> None:
        batches = _batches(commands)
        while batch := await trio.to_thread.run_sync(next, batches, None):
            await self._run_batch(database, batch)

    async def _run_batch(self, database: int, batch: list[Words]) -> None:
        """Run idempotent commands in order, through changes of leader."""
        requests = [request_in(database, words) for words in batch]
        text, flags, error = b"".join(each for each, _ in requests), requests[0][1], ""
        for _ in range(BATCH_ATTEMPTS):
            reader = hiredis.Reader()
            reader.feed(await self._remote.run_anywhere(text, Level.LOCAL_QUORUM, 2, BATCH_SECONDS, flags=flags))
            replies = [reader.gets() for _ in batch]
            error = next((str(each) for each in replies if isinstance(each, hiredis.ReplyError)), "")
            if not error and replies[-1] is not False:
                return
            if error and not error.startswith((*TRANSIENT, "BUSY", "TRYAGAIN")):
                break
            await trio.sleep(RETRY_SECONDS)
        raise refused(f"a write failed: {error or 'no answer'}")

    def _list_late(self, job: ListLate) -> Done:
        late: list[LateKey] = []
        size = 0
        for index, (key, kind) in enumerate(_keys(self._store, database_prefix(job.database), job.start)):
            if index == PAGE_KEYS or size > BATCH_BYTES:
                return Done(late=late, start=key)
            if self._coordination.partition_of(key) in job.partitions and (
                elements := written_after(self._store, key, job.positions)
            ):
                late.append(LateKey(key, kind, elements))
                size += len(key) + sum(len(name) + len(value) for name, value in elements)
        return Done(late=late)


def _keys(store: Database, prefix: bytes, start: bytes) -> Iterator[tuple[bytes, str]]:
    """The stored keys with a prefix from `start` on, with their kinds."""
    start = max(start, prefix)
    while page := access.keys(store, start, BATCH_KEYS):
        for key, kind in page:
            if not key.startswith(prefix):
                return
            yield key, kind
        start = page[-1][0] + b"\0"


def _batches(commands: Iterable[Words]) -> Iterator[list[Words]]:
    batch: list[Words] = []
    size = 0
    for words in commands:
        batch.append(words)
        size += sum(map(len, words))
        if len(batch) == BATCH_KEYS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
