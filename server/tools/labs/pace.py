"""How often a lab polls its nodes. A poll costs a node more than a second of idling."""

import math
from typing import Final

import trio

from everwrite.server.common.util.cadence import beat_after

__all__ = ["SMALL_LAB_NODES", "Pace"]

# A larger lab polls less often, as each answer lists all nodes.
SMALL_LAB_NODES: Final = 9
ALERT_SECONDS: Final = 3.0
CALM_POLL_SECONDS: Final = 5.0


class Pace:
    """The pauses between the polls of a lab of so many `nodes`. `watched`: a terminal shows every result."""

    def __init__(self, nodes: int, *, watched: bool) -> None:
        self._factor = max(1.0, nodes / SMALL_LAB_NODES) ** 1.5
        self._alert_until = math.inf if watched else -math.inf
        self._calm = trio.lowlevel.ParkingLot()

    def hurry(self) -> None:
        """Poll at the full rate for a while: somebody has asked, or something is wrong."""
        self._alert_until = max(self._alert_until, trio.current_time() + ALERT_SECONDS + self._factor)
        self._calm.unpark_all()

    async def pause(self, seconds: float) -> None:
        """Wait for the next poll, which at the full rate of a small lab is `seconds` later."""
        if trio.current_time() < self._alert_until:
            await trio.sleep(seconds * self._factor)
        else:
            with trio.move_on_at(beat_after(min(CALM_POLL_SECONDS * self._factor, 4 * CALM_POLL_SECONDS))):
                await self._calm.park()

    async def starting_pause(self, seconds: float) -> None:
        """As `pause`, while nodes start. In a large lab they need the processors themselves."""
        self.hurry()
        await self.pause(seconds * self._factor)
