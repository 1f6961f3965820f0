"""Buckets whose siblings a handler of the operator's makes one value of, whenever they are read.

Siblings stay as they are, so a bad handler gives bad answers, but never makes stores differ. It runs in a process of
its own (resolver_worker.py), with a deadline and a bound for its memory; what it has answered is kept until other
siblings take the place of those. When it fails, whoever reads gets them as in a bucket with the policy "siblings".
"""

import logging
import subprocess
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.errors import EverwriteError, SiblingsError, StorageError, WrongTypeError, shown_key
from everwrite.server.commands.handlers.command_table import keys_of
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.common.settings.environment import child_environment
from everwrite.server.common.settings.policies import CUSTOM, Policies
from everwrite.server.common.util.fair_shares import FairLimiter
from everwrite.server.common.util.spawning import spawn
from everwrite.server.services.conflicts.resolver_worker import FRAME, Answer, Question, Sibling

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.bindings.siblings import Siblings
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.local_quorum import LocalReplicas

__all__ = ["Resolvers"]

logger = logging.getLogger("everwrite.resolvers")

MEMORY_BYTES: Final = 512 << 20
# Starting Python and importing the handler comes on top, once.
START_SECONDS: Final = 10.0
KEPT_MAX: Final = 10_000
# For others to be done with a handler, and for it to start.
QUEUE_SECONDS: Final = 15.0
BUSY: Final = "it was busy with other requests"
# So long a handler isn't asked again about siblings for which it gave no value.
FAILED_SECONDS: Final = 5.0
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
KEPT_BYTES_MAX: Final = 32 << 20
SIBLINGS: Final = (
    "SIBLINGS the key has several values that were written concurrently, and no resolver merged them: EW.SIBLINGS "
    "key shows them with a context, and EW.RESOLVE key context value replaces them"
)


class Resolvers:
    """Merges siblings on reads. `reply(client, data)` answers a command later; `names` gives the nodes of origins."""

    def __init__(
        self,
        store: Database,
        policies: Policies,
        *,
        reply: Callable[[int, bytes], object],
        names: Callable[[], Mapping[int, tuple[str, str]]],
        timeout_seconds: float,
        replicas: LocalReplicas | None = None,
    ) -> None:
        self._replicas = replicas
        self.outcomes: Counter[str] = Counter()
        self._store = store
        self._policies = policies
        self._reply = reply
        self._names = names
        self._timeout_seconds = timeout_seconds
        self._nursery: trio.Nursery | None = None
        self._workers: dict[str, _Worker] = {}
        # By key the writes that a handler gave no value for, and until when it isn't asked again.
        self._failed: dict[bytes, tuple[tuple[int, ...], float]] = {}
        # By key the writes that were resolved, and what came of them; the last used is last.
        self._kept: OrderedDict[bytes, tuple[tuple[int, ...], bytes]] = OrderedDict()
        self._kept_bytes = 0

    async def run(self) -> None:
        """Resolve what commands ask for, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self.changed()
                await trio.sleep_forever()
        finally:
            for worker in self._workers.values():
                await worker.end()

    # -- who reads --------------------------------------------------------------------------------

    def __call__(self, client: Client, args: list[bytes]) -> bytes | None:
        """Answer a GET, MGET or STRLEN that has met a key with several values: now, if it is known, or later."""
        several = {key: self._several(key) for key in keys_of(args)}
        known = {key: self._known(key, siblings) for key, siblings in several.items() if siblings is not None}
        ordered = self._replicas is not None and self._replicas.is_ordered(args, client.level)
        if None not in known.values() and not ordered:
            return encode(self._answer(args, known), client.protocol)
        assert self._nursery is not None, "run comes first"
        spawn(self._nursery, self._answer_later, client.id, client.protocol, args, ordered)
        return None

    async def _answer_later(self, number: int, protocol: int, args: list[bytes], ordered: bool) -> None:
        found: dict[bytes, bytes | None] = {}
        for key in keys_of(args):
            with suppress(WrongTypeError, StorageError):  # `_answer` reports them
                found[key] = await self.value(key)
        reply = encode(self._answer(args, found), protocol)
        if ordered and self._replicas is not None:
            reply = await self._replicas.confirm(args, reply, protocol)
        self._reply(number, reply)

    def _answer(self, args: Sequence[bytes], found: Mapping[bytes, bytes | None]) -> object:
        """The reply; `found` has the values of keys with several."""
        name, values = args[0].lower(), list[bytes | None]()
        try:
            for key in keys_of(args):
                value = found.get(key)
                if value is None:
                    try:
                        value = self._store.get(key)
                    except SiblingsError:
                        return Error(SIBLINGS)
                    except WrongTypeError:
                        # As in Redis, which counts it as absent in an MGET.
                        if name != b"mget":
                            return Error(WRONG_TYPE)
                values.append(value)
        except EverwriteError as error:
            return Error(f"ERR {error}")
        if name == b"mget":
            return values
        return len(values[0] or b"") if name == b"strlen" else values[0]

    async def value(self, key: bytes) -> bytes | None:
        """What a key shows. Raises `SiblingsError` when its handler gives no answer, or there is none."""
        siblings = self._several(key)
        if siblings is None:
            return self._store.get(key)
        if (known := self._known(key, siblings)) is not None:
            return known
        policy = self._policies.policy_of(key)
        if policy.name != CUSTOM:
            raise SiblingsError(
                f"key {shown_key(key)} has {len(siblings.values)} values that were written concurrently"
            )
        writes, until = self._failed.get(key, ((), 0.0))
        if writes == _writes(siblings) and trio.current_time() < until:
            raise SiblingsError(f"key {shown_key(key)}: its resolver gave no answer a moment ago")
        names = self._names()
        question = Question(
            policy.resolver,
            [
                Sibling(each.value, region, node, each.timestamp >> 16, each.origin, each.timestamp)
                for each in siblings.values
                for region, node in [names.get(each.origin, (None, None))]
            ],
        )
        answer = await self._ask(question, key)
        self.outcomes["resolved" if answer.value is not None else "failed"] += 1
        if answer.value is None:
            if answer.reason != BUSY:
                if len(self._failed) >= KEPT_MAX:
                    self._failed.clear()
                self._failed[key] = _writes(siblings), trio.current_time() + FAILED_SECONDS
            logger.warning("%s gives no value: %s [event=resolver_failed]", policy.resolver, answer.reason)
            raise SiblingsError(f"key {shown_key(key)}: its resolver gave no answer: {answer.reason}")
        self._keep(key, siblings, answer.value)
        return answer.value

    # -- what is known ----------------------------------------------------------------------------

    def _several(self, key: bytes) -> Siblings | None:
        """The values of a key with several, in a bucket that keeps them."""
        if self._policies.policy_of(key).name in ("lww", "delete-wins"):
            return None
        try:
            found = self._store.siblings(key)
        except WrongTypeError:
            return None
        return found if len({each.value for each in found.values}) > 1 else None

    def _known(self, key: bytes, siblings: Siblings) -> bytes | None:
        kept = self._kept.get(key)
        if kept is None or kept[0] != _writes(siblings):
            return None
        self._kept.move_to_end(key)
        return kept[1]

    def _keep(self, key: bytes, siblings: Siblings, value: bytes) -> None:
        self._forget(key)
        self._kept[key] = _writes(siblings), value
        self._kept_bytes += len(key) + len(value)
        while len(self._kept) > KEPT_MAX or self._kept_bytes > KEPT_BYTES_MAX:
            self._forget(next(iter(self._kept)))

    def _forget(self, key: bytes) -> None:
        _, value = self._kept.pop(key, ((), None))
        if value is not None:
            self._kept_bytes -= len(key) + len(value)

    def changed(self) -> None:
        """Policies are others now: the first who reads mustn't wait until a handler is loaded."""
        if self._nursery is not None:
            for resolver in self._policies.resolvers_used() - self._workers.keys():
                spawn(self._nursery, self._ask, Question(resolver, []))
        self._kept.clear()
        self._failed.clear()
        self._kept_bytes = 0

    # -- the worker -------------------------------------------------------------------------------

    async def _ask(self, question: Question, key: bytes = b"") -> Answer:
        """Ask a handler's own process. Keys take turns, so that the readers of a slow one cannot fill the queue."""
        worker = self._workers.setdefault(question.resolver, _Worker())
        with trio.move_on_after(QUEUE_SECONDS):
            async with worker.asking.turn(key):
                # Importing a handler takes its time, once.
                if worker.process is None:
                    loaded = await self._exchange(worker, Question(question.resolver, []), START_SECONDS)
                    if loaded.value is None or not question.siblings:
                        return loaded
                return await self._exchange(worker, question, self._timeout_seconds)
        return Answer(None, BUSY)

    async def _exchange(self, worker: _Worker, question: Question, seconds: float) -> Answer:
        try:
            with trio.fail_after(seconds):
                return await worker.exchange(msgspec.msgpack.encode(question))
        except trio.TooSlowError:
            self.outcomes["timeout"] += 1
            await worker.end()
            return Answer(None, f"it took longer than {seconds * 1000:.0f} ms")
        except trio.Cancelled:
            await worker.end()
            raise
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError, msgspec.MsgspecError) as error:
            await worker.end()
            return Answer(None, f"its process ended ({error})")

    def statistics(self) -> dict[str, Any]:
        """How often handlers were asked, by outcome."""
        return {f"resolver_{name}_total": self.outcomes[name] for name in ("resolved", "failed", "timeout")}


def _writes(siblings: Siblings) -> tuple[int, ...]:
    return tuple(part for each in siblings.values for part in (each.origin, each.timestamp))


class _Worker:
    """The process of one handler, if it runs. `asking` is held by whoever talks to it."""

    def __init__(self) -> None:
        self.asking = FairLimiter(1)
        self.process: trio.Process | None = None

    async def exchange(self, data: bytes) -> Answer:
        """Send a question, and return the answer."""
        if self.process is None:
            command = [sys.executable, "-m", "everwrite.server.services.conflicts.resolver_worker", str(MEMORY_BYTES)]
            self.process = await trio.lowlevel.open_process(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=child_environment()
            )
        stdin, stdout = self.process.stdin, self.process.stdout
        assert stdin is not None
        assert stdout is not None
        await stdin.send_all(FRAME.pack(len(data)) + data)
        received = bytearray()
        size = FRAME.size
        while len(received) < size:
            piece = await stdout.receive_some()
            if not piece:
                raise trio.BrokenResourceError("its output ended")
            received += piece
            if size == FRAME.size and len(received) >= size:
                size += FRAME.unpack_from(received)[0]
        return msgspec.msgpack.decode(received[FRAME.size :], type=Answer)

    async def end(self) -> None:
        """Kill it; the next question starts another one."""
        process, self.process = self.process, None
        if process is not None:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
