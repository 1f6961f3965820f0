"""Lists, deletes and measures stored keys. Each partition's keys are read at one of its replicas."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.bindings import access
from everwrite.bindings.contents import read_content
from everwrite.bindings.late_writes import written_after
from everwrite.crdt.database_keys import RECORD_MARK, database_prefix, recorded_key, reserved_range_end
from everwrite.server.commands.handlers.internal.loading import Words
from everwrite.server.commands.handlers.internal.once_commands import moved_record
from everwrite.server.commands.handlers.internal.overriding import late_values, scratch_store
from everwrite.server.commands.handlers.key_sizes import measure_keys
from everwrite.server.commands.resp.decoding import ReplyError, decode_all
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.batches import batches_of
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.messages import Done, Job, LateKey, ListLate, Measure
from everwrite.server.replication.protocol.stable_positions import lack_of_writes
from everwrite.server.replication.protocol.wire.request_kinds import INSTANCES
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.requests.rpc.rpc import Outcome, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.database_moves.late_sets import LateSet
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["KeyJobs", "batches"]

JOB_SECONDS: Final = 3600.0
# For writes that another node has to replicate to this one.
CATCH_UP_SECONDS: Final = 15.0
BATCH_SECONDS: Final = 10.0
BATCH_ATTEMPTS: Final = 20
# No attempt begins later. It outlasts an election, and the pause of a generation that was just replaced.
PATIENCE_SECONDS: Final = 30.0
RETRY_SECONDS: Final = 0.5
BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 1 << 20
PAGE_KEYS: Final = 5000
SCRATCH_BYTES: Final = 32 << 20
KEY_BYTES_MAX: Final = 65536

_DONE: Final = msgspec.msgpack.Decoder(Done)


class KeyJobs:
    """Runs jobs in this region. They write as a client would, at LOCAL_QUORUM."""

    def __init__(self, store: Database, coordination: Coordination, remote: Remote, arrivals: Arrivals) -> None:
        self._store, self._coordination, self._remote, self._arrivals = store, coordination, remote, arrivals

    def record_name(self, late_set: LateSet, key: bytes) -> bytes:
        """The name of a key's late record, in the key's partition; empty if it can have none."""
        name = late_set.keys + bytes(4) + key
        if len(name) > KEY_BYTES_MAX or key.startswith(RECORD_MARK):
            return b""
        # Without a salt, records are listed in the order of their keys.
        if self._coordination.partition_of(name) == self._coordination.partition_of(key):
            return name
        return moved_record(name, key, self._coordination.partition_bits)

    async def run_everywhere(self, job: Job) -> list[Done]:
        """Run a job on all partitions, and return the result of each share. Raises `Unavailable`."""
        done: list[Done] = []
        unable: set[str] = set()
        shares = self._coordination.shares()
        while shares:
            replies = await call_peers(partial(self._send, job, shares), everybody(shares))
            for node, failure in replies.failures.items():
                if not RefusalText.UNFILLED.occurs_in(failure.refused):
                    raise refused(f"{node}: {failure.refused or 'no answer'}")
            done += replies.answers.values()
            unable.update(replies.failures)
            left = [partition for node in replies.failures for partition in shares[node]]
            shares = self._coordination.shares(left, without=unable)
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
        if isinstance(job, Measure):
            return Done(sizes=[await self._measure(job, prefixes) for prefixes in job.rows])
        if isinstance(job, ListLate):
            listed = await trio.to_thread.run_sync(self._list_late, job)
            self._check_filled(job)
            return listed
        with trio.move_on_after(CATCH_UP_SECONDS):
            await self._arrivals.reach_writes(job.positions)
        if not job.force and lack_of_writes(self._store, job.positions):
            raise refused("writes that other nodes hold have not replicated here yet: try again, or add --force")
        self._check_filled(job)
        stored = (key for key, _ in _keys(self._store, job.records or database_prefix(job.database), b""))
        replies = await self.run_commands(
            (b"DEL", key) for key in stored if self._coordination.partition_of(key) in job.partitions
        )
        if error := next((each for each in replies if isinstance(each, Exception)), None):
            raise refused(f"a write failed: {error}")
        return Done(len(replies))

    def _check_filled(self, job: Job) -> None:
        # The applied vector does not show it: a node that bootstraps follows the logs before it has the older keys.
        if self._coordination.shares(job.partitions) != {self._coordination.node: job.partitions}:
            raise refused(RefusalText.UNFILLED)

    async def run_commands(self, commands: Iterable[Words]) -> list[object]:
        """Run idempotent commands on stored keys, through changes of leader. The replies include errors with `ERR`.

        Raises `Unavailable` if another error persists.
        """
        portions, replies = batches(commands, lambda words: sum(map(len, words))), []
        while batch := await trio.to_thread.run_sync(next, portions, None):
            replies += await self._run_batch(batch)
        return replies

    async def _run_batch(self, batch: list[Words]) -> list[object]:
        text, began = b"".join(map(request_of, batch)), trio.current_time()
        for _ in range(BATCH_ATTEMPTS):
            replies = decode_all(await self._remote.run_anywhere(text, Level.LOCAL_QUORUM, 2, BATCH_SECONDS))
            errors = (str(each) for each in replies if isinstance(each, ReplyError))
            error = next((each for each in errors if not each.startswith("ERR")), "")
            if not error and len(replies) == len(batch):
                return replies
            await trio.sleep(RETRY_SECONDS)
            if trio.current_time() > began + PATIENCE_SECONDS:
                break
        raise refused(
            f"waited {trio.current_time() - began:.0f} s for the leaders of the keys to execute "
            f"{batch[0][0].decode()}: {error or 'no answer'}"
        )

    async def _measure(self, job: Measure, prefixes: Iterable[bytes]) -> tuple[int, int, bool]:
        keys = total = 0
        for prefix in prefixes:
            start = next((key for key, _ in access.keys(self._store, prefix, 1)), None)
            while start is not None and start.startswith(prefix):
                if keys >= job.keys_max:
                    return keys, total, True
                page, start = measure_keys(self._store, (not prefix and reserved_range_end(start)) or start)
                for size, key, _ in page:
                    belongs = key.startswith(prefix) if prefix else reserved_range_end(key) is None
                    if belongs and self._coordination.partition_of(key) in job.partitions:
                        keys, total = keys + 1, total + size
                await trio.lowlevel.checkpoint()
        return keys, total, False

    def _list_late(self, job: ListLate) -> Done:
        late: list[LateKey] = []
        size, replayed, keys = 0, 0, _keys(self._store, job.records or database_prefix(job.database), job.start)
        with scratch_store(self._store) as scratch, scratch_store(self._store) as original:
            for index, (key, stored_kind) in enumerate(keys):
                if index == PAGE_KEYS or size > BATCH_BYTES or replayed > SCRATCH_BYTES:
                    return Done(late=late, start=key)
                if self._coordination.partition_of(key) not in job.partitions:
                    continue
                if job.records:
                    fields = dict(read_content(self._store, key).elements)
                    replayed += sum(map(len, fields.values()))
                    found = LateKey(key, *late_values(recorded_key(key), fields, job.positions, scratch, original))
                else:
                    found = LateKey(key, stored_kind, written_after(self._store, key, job.positions))
                if found.elements or found.applied or found.removed != ():
                    late.append(found)
                    size += len(msgspec.msgpack.encode(found))
        return Done(late=late)


def _keys(store: Database, prefix: bytes, start: bytes) -> Iterator[tuple[bytes, str]]:
    """The stored keys with a prefix from `start` on, with their kinds."""
    return takewhile(lambda each: each[0].startswith(prefix), store._keys(max(start, prefix)))


def batches[T](items: Iterable[T], bytes_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Divide items into batches that are small enough for one request."""
    return batches_of(items, bytes_of, BATCH_BYTES, BATCH_KEYS)
