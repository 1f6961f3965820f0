"""Takeovers and hand-backs as long operations: lists, resumes and cancels the moves of paused instances."""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.common.settings.instance_settings import Instance, instances_in
from everwrite.server.control.database_moves.messages import Transfer
from everwrite.server.control.operations.resumption import Resumption
from everwrite.server.control.operations.runner import UNTIL_WOKEN, LongOperation, Runner

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.database_moves.intents import Intents
    from everwrite.server.control.database_moves.service import Standby
    from everwrite.server.control.database_moves.transfers import InstanceMoves
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["Takeovers"]

STEP_SECONDS: Final = 1.0
# Long, because each attempt adds versions to the configuration.
RETRY_SECONDS_MAX: Final = 600.0


class Takeovers(Runner):
    """Runs interrupted takeovers and hand-backs. `living` is that of `Resumption`."""

    kind = "takeover"

    def __init__(
        self,
        configuration: ConfigAgent,
        homes: Homes,
        standby: Standby,
        transfers: InstanceMoves,
        intents: Intents,
        living: Callable[[], Collection[str]],
    ) -> None:
        self._configuration, self._homes, self._standby, self._intents = configuration, homes, standby, intents
        resume = partial(transfers.transfer, resumes=True)
        self._resumption = Resumption[Transfer](intents.place, living, resume, RETRY_SECONDS_MAX)
        configuration.followers.append(self.wake)

    async def step(self, _nursery: trio.Nursery) -> float:
        """Resume interrupted moves."""
        paused = self._paused()
        intents = filter(None, map(self._intents.of, paused.values()))
        await self._resumption.step(
            {each.order: (each.region, each.node) for each in intents if not self._standby.is_moving(each.order)}
        )
        return STEP_SECONDS if paused else UNTIL_WOKEN

    def operations(self) -> Iterator[LongOperation]:
        """One for each paused instance."""
        for name, each in self._paused().items():
            subject, waiting_for = str(each), {"an operator": "to repeat the command, unless it is running"}
            if intent := self._intents.of(each):
                subject = f"{each} to {intent.order.to}"
                waiting_for = self._resumption.waiting_for(intent.order, (intent.region, intent.node))
            has_cut = self._homes.table.newest(each.move_prefix).epoch >= each.epoch
            final = "the new writer has taken the keys: move them back afterwards" if has_cut else None
            if each.writer not in self._homes.reachable():
                final = f"its former writer {each.writer} is unreachable"
            yield LongOperation(
                f"{self.kind}:{name}", subject, "adopt" if has_cut else "catch up", 1 + has_cut, 3, waiting_for, final
            )

    async def cancel(self, name: str) -> None:
        """Move the instance to its former writer, which voids the running move."""
        if (each := self._paused().get(name)) is None:
            raise ConfigError("the move has already ended: see `everwrite ownership`")
        while await self._standby.order(Transfer(each.number, each.region, each.writer, each.alias)) is None:
            pass  # each call waits

    def _paused(self) -> dict[str, Instance]:
        instances = instances_in(self._configuration.document.settings)
        return {f"{each.number}/{each.region}": each for each in instances if each.moving and not each.is_global}
