"""Hands the late writes that a node holds to their keys' owner. Its log and its keys are the durable list of them."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import covers
from everwrite.crdt.key_filter import ALL_KEYS
from everwrite.crdt.need import LateWrite
from everwrite.errors import LogCutError, TooLargeError
from everwrite.server.commands.handlers.internal.overriding import KEPT_BYTES_MAX
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.key_jobs import batches
from everwrite.server.control.database_moves.messages import Late

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.replica.receiving.fences import Fences

__all__ = ["LateWrites"]

POLL_SECONDS: Final = 0.1
# For the overrides to replicate. An owner that has failed meanwhile may have lost them.
ARRIVAL_SECONDS: Final = 30.0
_USER_SPACE: Final = b"\2"


class LateWrites:
    """One attempt to repair `store` behind a `fence`. `send` returns the errors of the keys that the owner has left."""

    def __init__(
        self, store: Database, fences: Fences, fence: tuple[bytes, int], send: Callable[[Late], Awaitable[list[str]]]
    ) -> None:
        self._store, self._fences, self._fence, self._send = store, fences, fence, send
        self._sent: dict[bytes, dict[int, int]] = {}
        self._errors: list[str] = []

    async def repair(self, keys: list[bytes], cut: Mapping[int, int], store_ids: Iterable[int]) -> None:
        """Send the late changes of these stores, and wait until none of `keys` is tainted. Raises `EverwriteError`."""
        logs = {each: await trio.to_thread.run_sync(self._has_log, cut, each) for each in store_ids}
        if not all(logs.values()):
            # An override would remove the values that only a state has.
            await self._send_all(self._states(keys))
        for store_id in filter(logs.get, logs):
            log = self._log(cut, store_id)
            await self._send_all(each for batch in log for each in self._fences.late_changes(batch, self._fence))
        deadline = trio.current_time() + ARRIVAL_SECONDS
        while keys := await trio.to_thread.run_sync(self.tainted, keys):
            await self._send_all(self._states(keys))
            if self._errors or trio.current_time() > deadline:
                break
            await trio.sleep(POLL_SECONDS)
        if keys or self._errors:
            raise refused(next(iter(self._errors), "the home's log has not replicated here"))

    def tainted(self, keys: Iterable[bytes]) -> list[bytes]:
        """Those of these keys that have late writes."""
        return [key for key in keys if self._fences.taint_of(key, self._fence)]

    def _log(self, cut: Mapping[int, int], store_id: int) -> Iterator[bytes]:
        # The horizon of restricted keys may have passed the cut while this region was isolated.
        with closing(self._store.open_stream(cut, [store_id], withheld=ALL_KEYS)) as stream:
            yield from iter(stream.next_batch, None)

    def _has_log(self, cut: Mapping[int, int], store_id: int) -> bool:
        self._store.commit()
        with suppress(LogCutError):
            return all(self._log(cut, store_id))
        return False

    def _states(self, keys: Iterable[bytes]) -> Iterator[LateWrite]:
        for key in keys:
            if not covers(self._sent.get(key, {}), taint := self._fences.taint_of(key, self._fence)):
                state = b""
                with suppress(TooLargeError):
                    state = self._store.key_state(_USER_SPACE + key)
                yield from (LateWrite(key, *dot, state, is_state=True) for dot in taint.items())

    async def _send_all(self, writes: Iterable[LateWrite]) -> None:
        kept = (each if len(each.body) <= KEPT_BYTES_MAX else each._replace(body=b"") for each in writes)
        portions = batches(kept, lambda each: len(each.key) + len(each.body))
        while batch := await trio.to_thread.run_sync(next, portions, None):
            taints = {each.key: self._fences.taint_of(each.key, self._fence) for each in batch}
            self._errors += await self._send(Late(*self._fence, batch, taints))
            self._sent |= taints
