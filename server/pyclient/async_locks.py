"""`AsyncLock`: see `locks`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

import anyio

from everwrite.client.locks import Holder, Steps
from everwrite.errors import EverwriteError, shown_key
from everwrite.util.quantities import Duration, to_seconds

if TYPE_CHECKING:
    from everwrite.client.asynchronous import AsyncClient

__all__ = ["AsyncLock"]


class AsyncLock:
    """A `Lock` of an `AsyncClient`: its methods are to be awaited, and it is entered with `async with`."""

    def __init__(self, client: AsyncClient, key: bytes, ttl: Duration, wait: Duration | None = None) -> None:
        self._client = client
        self._wait = None if wait is None else to_seconds(wait, "wait")
        self._holder = Holder(key, ttl)

    async def acquire(self, wait: Duration | None = None) -> bool:
        """As `Lock.acquire`."""
        return await self._do(self._holder.take(wait))

    async def extend(self) -> None:
        """As `Lock.extend`."""
        await self._do(self._holder.keep())

    async def release(self) -> None:
        """As `Lock.release`."""
        await self._do(self._holder.let_go())

    async def __aenter__(self) -> Self:
        if not await self.acquire(self._wait):
            raise TimeoutError(f"the lock {shown_key(self._holder.key)} wasn't free within {self._wait:g} s")
        return self

    async def __aexit__(self, *error: object) -> None:
        if not self._holder.inherited:
            with anyio.CancelScope(shield=True):
                await self.release()

    async def _do(self, steps: Steps) -> bool:
        result: Any = None
        failure: EverwriteError | None = None
        while True:
            try:
                step = steps.send(result) if failure is None else steps.throw(failure)
            except StopIteration as end:
                return bool(end.value)
            result = failure = None
            if isinstance(step, float):
                await anyio.sleep(step)
                continue
            try:
                result = await self._client._call(step)
            except EverwriteError as error:
                failure = error
