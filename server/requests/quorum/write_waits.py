"""Waiting for writes that a message names by log position, without their keys' states."""

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.errors import ReadTimeout
from everwrite.server.replication.protocol.stable_positions import missing_positions

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["await_writes"]

# Nothing announces a state that arrives ahead of the log.
POLL_SECONDS: Final = 0.05


async def await_writes(
    store: Database,
    reach_transactions: Callable[[Mapping[int, int], float], Awaitable[None]],
    writes: Mapping[bytes, Mapping[int, int]],
    deadline: float,
) -> None:
    """Wait until each key has its `writes`, from the log or a state. Raises `ReadTimeout` at `deadline` (trio time).

    `reach_transactions` is that of `Arrivals`. It requests backfills, but also returns when the log has stalled.
    """
    stalled = False
    while writes := {
        key: missing
        for key, positions in writes.items()
        if (missing := missing_positions(store, positions)) and lack_of(positions_in(store.question([key])), missing)
    }:
        if (now := trio.current_time()) >= deadline:
            raise ReadTimeout.counted("the write has not replicated here yet")
        with trio.move_on_at(min(deadline, now + POLL_SECONDS)):
            if stalled:
                await trio.sleep_forever()
            await reach_transactions(merge({}, *writes.values()), math.inf)
            stalled = True
