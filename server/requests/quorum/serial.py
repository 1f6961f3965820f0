"""SERIAL: operations on one key that come one after the other, whatever region they begin in.

What a node is asked about a key waits for its turn there, and then goes through the rounds of `serial_rounds.py`
together. Reads do with one round when nothing is under way. When nodes of several regions want the same key, all but
those of one region let that one do it: rivals cost each other rounds, and what waits at one node doesn't.

What is written is a write like any other, which the log brings everywhere as well, and which every level shows.
"""

import hashlib
import logging
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import EverwriteError, ReadTimeout, StorageError, Unavailable, WriteTimeout
from everwrite.server.commands.handlers.command_table import has_flag, is_write
from everwrite.server.commands.handlers.internal.windowed import run_windowed
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.common.util.spawning import map_concurrently, spawn
from everwrite.server.replication.protocol.causes import awaits_repair
from everwrite.server.replication.protocol.wire.request_kinds import ACCEPTOR, OPERATE, SERIAL
from everwrite.server.requests.quorum.local_quorum import LocalReplicas
from everwrite.server.requests.quorum.serial_rounds import Reserved, Rounds
from everwrite.server.requests.rpc.error_replies import error_reply, is_from_damage
from everwrite.server.requests.rpc.region_calls import (
    CheckReplica,
    Reach,
    RegionCalls,
    any_replica,
    required_regions,
)
from everwrite.server.requests.rpc.rpc import Server, no_answer
from everwrite.util.backoff import Backoff

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Serial", "refusal_of"]

logger = logging.getLogger("everwrite.serial")

# How long a reservation holds others off: from before the first message to the write, a round trip later.
WINDOW_MS: Final = 800
# Of the time that an operation may take, what goes by at most before it writes.
WRITE_PART: Final = 0.75
BACKOFF: Final = Backoff(0.002, 0.1)
# How long a key counts as wanted by several regions, and how many are remembered.
RIVALS_SECONDS: Final = 1.0
RIVALS_MAX: Final = 10_000
BATCH_MAX: Final = 1000
TIMESTAMP_MAX: Final = (1 << 63) - 1


def refusal_of(words: Sequence[bytes], keys: Sequence[bytes]) -> bytes | None:
    """The reply to a command that can't be run at SERIAL; None: it can."""
    if has_flag(words, "serial") and len(keys) == 1:
        return None
    return encode(
        Error(
            "ERR the level SERIAL takes only basic string commands on one key, not this one, and no EW.ONCE "
            "(in Python: by calls with consistency='SERIAL'); nothing was done"
        )
    )


class _Operations(msgspec.Struct, array_like=True, frozen=True):
    """To another region: carry out these commands about a key. With each goes the version of the protocol, and the
    timestamp from which on it must not be done any more."""

    key: bytes
    commands: list[tuple[list[bytes], int, int]]
    passed_on: bool = False


class _Ended(msgspec.Struct, array_like=True, frozen=True):
    """How a command has ended there: with a reply, or with an error of this name, which has two numbers."""

    reply: bytes
    error: str = ""
    numbers: tuple[int, int] = (0, 0)

    @staticmethod
    def of(error: EverwriteError) -> _Ended:
        text = str(error).encode()
        if isinstance(error, Unavailable):
            return _Ended(text, "Unavailable", (error.required, error.alive))
        if isinstance(error, ReadTimeout | WriteTimeout):
            return _Ended(text, type(error).__name__, (error.received, error.required))
        return _Ended(error_reply(error))

    @property
    def result(self) -> bytes | EverwriteError:
        text, (one, other) = self.reply.decode("utf-8", "replace"), self.numbers
        if self.error == "Unavailable":
            return Unavailable(text, required=one, alive=other)
        if self.error:
            kind = WriteTimeout if self.error == "WriteTimeout" else ReadTimeout
            return kind(text, received=one, required=other)
        return self.reply


@dataclass(slots=True, eq=False)
class _Operation:
    """A command that somebody waits for. Times are trio's."""

    words: list[bytes]
    protocol: int
    write_by: float
    deadline: float
    # The timestamp from which on it mustn't write; and whether another region may carry it out.
    until: int
    roams: bool
    begun: bool = False
    existence: list[bool] = field(default_factory=list)  # see `run_windowed`
    over: trio.Event = field(default_factory=trio.Event)
    result: bytes | EverwriteError = b""

    @property
    def reads(self) -> bool:
        return not is_write(self.words)

    def end(self, result: bytes | EverwriteError) -> None:
        self.result = result
        self.over.set()


class Serial:
    """Runs operations at this level. It takes the arguments of `GlobalQuorum`; `drift_ms` bounds the clock skew.

    A reservation holds others off for `window_ms`. `chance` gives random numbers from 0 to 1.
    `has_home` and `home_of` are `HomeTable.has_own` and `home_of`. `on_accepted` gets each accepted write: its words,
    its reply, and whether its key existed before and after it.
    """

    def __init__(
        self,
        store: Database,
        local: LocalReplicas,
        reach: Reach,
        *,
        joined: Callable[[], object],
        patience: float,
        drift_ms: int,
        check_replica: CheckReplica = any_replica,
        has_home: Callable[[bytes], bool] = lambda _key: False,
        home_of: Callable[[bytes], str | None] = lambda _key: None,
        on_accepted: Callable[[list[bytes], bytes, bool, bool], None] = lambda *_write: None,
        window_ms: int = WINDOW_MS,
        chance: Callable[[], float] = random.random,
    ) -> None:
        # Operations, rounds that were in vain, and writes whose outcome is unknown.
        self.operations = 0
        self.retries = 0
        self.unknown = 0
        self._store, self._has_home, self._home_of, self._on_accepted = store, has_home, home_of, on_accepted
        self._own_region, self._regions, self._call, _, self._choice, self._tunnelled, *_ = reach
        self._voters = reach.voters
        self._patience = patience
        self._drift_ms = drift_ms
        self._chance = chance
        self._queues: dict[bytes, list[_Operation]] = {}
        # Until when a key counts as wanted by several regions.
        self._rivals: dict[bytes, float] = {}
        self._nursery: trio.Nursery | None = None
        self.rounds = Rounds(
            store, local, reach, joined=joined, drift_ms=drift_ms, window_ms=window_ms, check_replica=check_replica
        )
        self._operating = RegionCalls(
            OPERATE, _Operations, list[_Ended], reach,
            serves=local.serves, carry_out=self._operate_for_others, once=True,
        )  # fmt: skip
        self.servers: dict[int, Server] = {
            SERIAL: self.rounds.serve, ACCEPTOR: self.rounds.take, OPERATE: self._operating.serve,
        }  # fmt: skip
        self.ring_changed = self.rounds.ring_changed

    def statistics(self) -> dict[str, int]:
        """Counters by name."""
        return {
            "serial_operations": self.operations,
            "serial_retries": self.retries,
            "serial_unknown": self.unknown,
        }

    async def run(self) -> None:
        """Carry out operations, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await trio.sleep_forever()

    def until(self, seconds: float) -> int:
        """The timestamp from which on another node mustn't do what this one waits for no longer than `seconds`.

        By whatever clock the other one has, that comes before the time is over, if there is enough of it.
        """
        left_ms = seconds * 1000
        return (self._store.now_ms() + int(max(left_ms - self._drift_ms, left_ms / 2))) << 16

    async def operate(
        self, words: list[bytes], seconds: float, protocol: int, *, until: int = TIMESTAMP_MAX, roams: bool = True
    ) -> bytes:
        """Carry out a command of Redis that `refusal_of` has nothing against; its reply.

        `until`: the timestamp from which on it isn't done. `roams`: another region may do it. Raises `Unavailable` and
        `ReadTimeout` (nothing was done), and `WriteTimeout` (the outcome is unknown).
        """
        required = required_regions(self._voters(words[1]), self._tunnelled)
        if self._nursery is None:
            raise Unavailable("this node is starting; nothing was done", required=required, alive=0)
        self.operations += 1
        key, now = words[1], trio.current_time()
        roams = roams and not self._has_home(key)
        operation = _Operation(words, protocol, now + seconds * WRITE_PART, now + seconds, until, roams)
        if key in self._queues:
            self._queues[key].append(operation)
        else:
            self._queues[key] = [operation]
            spawn(self._nursery, self._work, key, self._queues[key])
        with trio.move_on_at(operation.deadline):
            await operation.over.wait()
        if not operation.over.is_set():
            if operation.begun:
                raise no_answer(writes=not operation.reads)
            operation.end(_too_late(required))
        if isinstance(operation.result, EverwriteError):
            raise operation.result
        return operation.result

    async def _operate_for_others(self, asked: _Operations, deadline: float) -> list[_Ended]:
        async def operate(words: list[bytes], protocol: int, until: int) -> _Ended:
            seconds = min(deadline - trio.current_time(), ((until >> 16) - self._store.now_ms()) / 1000)
            try:
                return _Ended(await self.operate(words, seconds, protocol, until=until, roams=False))
            except EverwriteError as error:
                return _Ended.of(error)

        return await map_concurrently(lambda command: operate(*command), asked.commands)

    # -- what waits for a key ---------------------------------------------------------------------

    async def _work(self, key: bytes, queue: list[_Operation]) -> None:
        """Carry out what waits for a key, until nothing does."""
        attempts = 0
        try:
            while queue:
                try:
                    done = await self._round(key, queue, attempts)
                except Exception as error:
                    # The store has failed, or there is a defect: nothing can be told of what was under way.
                    if not is_from_damage(error):
                        logger.exception("operations at SERIAL have failed [event=internal]")
                    done = not is_from_damage(error)
                    # Operations that have not run wait for the repair of a damaged table.
                    for operation in (each for each in queue if done or each.begun):
                        unknown = no_answer(writes=not operation.reads)
                        operation.end(error if isinstance(error, EverwriteError) and not operation.begun else unknown)
                now = trio.current_time()
                for operation in queue:
                    if operation.write_by <= now and not operation.over.is_set():
                        operation.end(_too_late(self.rounds.required(key)))
                queue[:] = [operation for operation in queue if not operation.over.is_set()]
                if done:
                    attempts = 0
                    continue
                self.retries += 1
                attempts += 1
                await trio.sleep(self._chance() * BACKOFF.delay(attempts))
        finally:
            del self._queues[key]

    async def _round(self, key: bytes, queue: Sequence[_Operation], attempts: int) -> bool:
        """Try to carry out what waits now; whether it was, or a part of it."""
        batch = list(queue[:BATCH_MAX])
        deadline = max(operation.write_by for operation in batch)
        if attempts == 0 and all(operation.reads for operation in batch) and await self.rounds.is_plain(key, deadline):
            for operation in batch:
                done = run_windowed(self._store, operation.words, operation.protocol)
                assert done is not None, "a read writes nothing"
                operation.end(done[0])
            return True
        region = self._favourite(key, batch) if attempts % 2 or self._has_rivals(key) else None
        if region is not None:
            return await self._send(region, key, batch)
        reserved = await self.rounds.reserve(key, deadline)
        if reserved.granted:
            return await self._run_reserved(key, reserved, [each for each in batch if not each.over.is_set()])
        self._give_back(key, reserved)
        if len(self._rivals) >= RIVALS_MAX:
            self._rivals.clear()
        self._rivals[key] = trio.current_time() + RIVALS_SECONDS
        return False

    async def _run_reserved(self, key: bytes, reserved: Reserved, batch: Sequence[_Operation]) -> bool:
        """Run what waits for a key that is reserved, and have it accepted; whether anything was done."""
        # Nothing may come between this look at the store and the writes: no waiting.
        try:
            settled, end = self.rounds.is_settled(key, reserved.told), reserved.window.end
        except StorageError:
            self._give_back(key, reserved)
            raise
        ran: list[tuple[_Operation, bytes, bool]] = []
        for operation in batch:
            if self._store.now_ms() << 16 >= operation.until:
                operation.end(_too_late(self.rounds.required(key)))
                continue
            if not operation.reads and self._home_of(key) is not None:
                moved = "the home of the key has moved to another region; nothing was done: try again"
                operation.end(Unavailable(moved, required=1, alive=0))
                continue
            # If the store stops now, its log may have the write. The reservation then has to run out.
            operation.begun = True
            done = self._run(operation.words, operation.protocol, min(end, operation.until), operation.existence)
            if done is None:
                operation.begun = False
                break
            ran.append((operation, *done))
        wrote = any(each[2] for each in ran)
        if ran and not wrote and not settled:
            # What was told holds only once it is newer than all that may turn up.
            wrote = self._run([b"GET", key], 3, end, again=True) is not None
            if not wrote:
                for operation, _, _ in ran:
                    operation.begun = False
                ran = []
        if not wrote:
            self._give_back(key, reserved)
        else:
            latest = max(operation.deadline for operation, _, _ in ran)
            try:
                await self.rounds.accept(key, reserved.window, min(latest, trio.current_time() + self._patience))
            except WriteTimeout as error:
                self.unknown += 1
                for operation, _, changed in ran:
                    operation.begun = changed
                    if changed:
                        operation.end(error)
                return False
        for operation, reply, changed in ran:
            operation.end(reply)
            if changed:
                self._on_accepted(operation.words, reply, *operation.existence)
        return bool(ran)

    def _run(
        self, words: list[bytes], protocol: int, end: int, existence: list[bool] | None = None, *, again: bool = False
    ) -> tuple[bytes, bool] | None:
        """As `run_windowed`, but also None if the command needs a damaged table: nothing was done then either."""
        try:
            return run_windowed(self._store, words, protocol, end, again=again, existence=existence)
        except StorageError as error:
            if not awaits_repair(error, self._store.failed_with):
                raise
            return None

    def _give_back(self, key: bytes, reserved: Reserved) -> None:
        assert self._nursery is not None
        spawn(self._nursery, self.rounds.abandon, key, reserved.window)

    # -- rivals -----------------------------------------------------------------------------------

    def _has_rivals(self, key: bytes) -> bool:
        if (until := self._rivals.get(key)) is None:
            return False
        if until <= trio.current_time():
            del self._rivals[key]
            return False
        return True

    def _favourite(self, key: bytes, batch: Sequence[_Operation]) -> str | None:
        """The region that carries out what several want to do with a key; None: this one, or nobody else may."""
        latest = trio.current_time() + 2 * self._drift_ms / 1000
        if not all(operation.roams and operation.deadline > latest for operation in batch):
            return None
        reachable = [self._own_region, *(name for name, nodes in self._voters(key).items() if nodes)]
        chosen = min(reachable, key=lambda name: hashlib.blake2b(key, key=name.encode()[:64]).digest())
        return chosen if chosen != self._own_region else None

    async def _send(self, region: str, key: bytes, batch: Sequence[_Operation]) -> bool:
        """Have another region carry out some operations; whether it did, or may have."""
        now = trio.current_time()
        node = self._choice.in_order(now, self._regions()[region], key)[0]
        commands = [(each.words, each.protocol, min(each.until, self.until(each.deadline - now))) for each in batch]
        for operation in batch:
            operation.begun = True
        payload = msgspec.msgpack.encode(_Operations(key, commands))
        outcome = await self._call(node, OPERATE, payload, max(operation.deadline for operation in batch) - now)
        ended: list[_Ended] = []
        # What can't be understood is no answer.
        with suppress(msgspec.MsgspecError):
            ended = msgspec.msgpack.decode(outcome.data or b"\x90", type=list[_Ended])
        for number, operation in enumerate(batch):
            operation.begun = False
            if len(ended) == len(batch):
                operation.end(ended[number].result)
            elif outcome.sent and not operation.reads:
                operation.end(no_answer(writes=True))
        return all(operation.over.is_set() for operation in batch)


def _too_late(required: int) -> ReadTimeout:
    return ReadTimeout.counted(
        "others were writing the key, or too few regions answered in time; nothing was done: try again", 0, required
    )
