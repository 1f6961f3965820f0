"""The requests behind the clients' `watch`."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any, Final

from everwrite.client.commands import make_command
from everwrite.errors import ConnectionLostError, DeadlineError, ReadTimeout, Unavailable, UnreachableError
from everwrite.feed.consumer import Fetched
from everwrite.feed.cursor import cursor_text, snapshot_mode
from everwrite.feed.events import unpack
from everwrite.types.coding import checked_bytes
from everwrite.util.quantities import Duration, to_seconds

if TYPE_CHECKING:
    from everwrite.client.calls import BaseClient

__all__ = ["TRANSIENT", "FeedRequests"]

RETRY_SECONDS: Final = 0.2
TRANSIENT: Final = (ConnectionLostError, DeadlineError, ReadTimeout, Unavailable, UnreachableError)


class FeedRequests:
    """Fetches the pages of one feed; `Client.watch` describes the arguments."""

    def __init__(
        self,
        client: BaseClient[Any],
        prefix: bytes,
        cursor: str | bytes | None,
        snapshot: bool | str,
        retry_for: Duration | None,
        full_state: bool = False,
    ) -> None:
        checked_bytes(prefix)
        self.start = cursor_text(cursor)
        self._client = client
        self._words: list[str | bytes] = ["EW.CHANGES", "PREFIX", prefix]
        if (mode := snapshot_mode(snapshot)) != "after_loss":  # the default, which release 0.6 cannot name
            self._words += ["SNAPSHOT", mode]
        self._words += ["FORMAT", "MSGPACK", *(["STATE", "FULL"] if full_state else [])]
        self._retry_seconds = math.inf if retry_for is None else to_seconds(retry_for, "retry_for")

    async def first(self) -> Fetched:
        """The first page. It is not retried beyond the client's timeout, so that a wrong address shows at once."""
        return await self._ask(self.start, 0.0)

    async def fetch(self, cursor: str, seconds: float) -> Fetched:
        """The page after `cursor`, waiting up to `seconds` for events."""
        give_up_at = time.monotonic() + self._retry_seconds
        while True:
            try:
                return await self._ask(cursor, seconds)
            except TRANSIENT:
                if time.monotonic() >= give_up_at:
                    raise
            await self._client._pools.get().pause(RETRY_SECONDS)

    async def _ask(self, cursor: str, seconds: float) -> Fetched:
        # Most of the timeout is left for another node to take over.
        block_ms = math.ceil(1000 * min(seconds, self._client._settings.timeout / 4))
        return await self._client._send(make_command((*self._words, "CURSOR", cursor, "BLOCK", block_ms), _read, {}))


def _read(reply: Any) -> Fetched:
    cursor, packed, caught_up = reply
    return Fetched(unpack(packed), cursor.decode(), bool(caught_up))
