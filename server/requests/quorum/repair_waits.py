"""Waits for the repair of a damaged table, on the request paths outside the reactor."""

from collections.abc import Awaitable, Callable

import trio

from everwrite.errors import Recovering, StorageError
from everwrite.server.requests.rpc.rpc import RETRY_SECONDS, no_answer
from everwrite.storage.checked_table import is_damage

__all__ = ["once_repaired", "read_repaired"]


async def once_repaired[T](step: Callable[[], Awaitable[T]], deadline: float, *, wrote: bool = False) -> T:
    """Repeat an idempotent step while it meets a damaged table.

    Near the deadline (trio time) it raises `Recovering`, or `WriteTimeout` if the request `wrote` before this step.
    """
    while True:
        try:
            return await step()
        except StorageError as error:
            if not is_damage(error):
                raise
            if trio.current_time() + 2 * RETRY_SECONDS >= deadline:
                if wrote:
                    # Any other error tells the caller that another node may run the request again.
                    raise no_answer(writes=True) from error
                raise Recovering(f"a damaged table has yet to be repaired; nothing was done: {error}") from error
        await trio.sleep(RETRY_SECONDS)


async def read_repaired[T](read: Callable[[], T], deadline: float, *, wrote: bool = False) -> T:
    """As `once_repaired`, for a synchronous read of the store."""

    async def step() -> T:
        return read()

    return await once_repaired(step, deadline, wrote=wrote)
