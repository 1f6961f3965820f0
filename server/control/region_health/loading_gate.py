"""Keeps commands off a store that is bootstrapping: it would report existing keys as missing."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["LoadingGate"]

# A new cluster bootstraps in a few round trips, and its first clients should see no error.
HOLD_SECONDS: Final = 2.0


class LoadingGate:
    """Closes `frontend`. Clients wait at first, while the gate `holds`, and are then refused with LOADING."""

    def __init__(self, frontend: Frontend) -> None:
        self.closed = self.holds = False
        self.on_open: list[Callable[[], None]] = []
        self._frontend = frontend
        self._holds_until = 0.0
        self._released = trio.lowlevel.ParkingLot()

    def update(self, now: float, *, closed: bool, held_anyway: bool = False) -> None:
        """Call this periodically. Time in which clients are `held_anyway` does not use up the hold."""
        if closed and (not self.closed or (self.holds and held_anyway)):
            self._holds_until = now + HOLD_SECONDS
        holds = closed and now < self._holds_until
        if (closed, holds) == (self.closed, self.holds):
            return
        self.closed, self.holds = closed, holds
        self._frontend.client_control.set_loading(closed, holds)
        for callback in () if closed else self.on_open:
            callback()
        if not holds:
            self._released.unpark_all()

    async def wait(self) -> None:
        """Wait for the end of the hold."""
        while self.holds:
            await self._released.park()
