"""Applies the presets of a node's configuration to the cluster, each once, so that later changes stay."""

import shlex
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import EverwriteError
from everwrite.server.common.settings.presets.catalog import PresetPlan, plan, select
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.mover import Mover

__all__ = ["PresetAgent"]

POLL_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 30.0
_APPLIED: Final = b"preset/"


class PresetAgent:
    """Adds what the presets `names` lack. `regions` gives the others, `neighbours` this region's live data nodes."""

    def __init__(
        self,
        names: Sequence[str],
        store: Database,
        configuration: ConfigAgent,
        homes: Homes,
        mover: Mover,
        *,
        place: tuple[str, str],
        regions: Callable[[], Collection[str]],
        neighbours: Callable[[], Sequence[str]],
        written: Callable[[], object],
    ) -> None:
        self._names, self._store, self._written = names, store, written
        self._configuration, self._homes, self._mover = configuration, homes, mover
        self._region, self._node = place
        self._regions, self._neighbours = regions, neighbours
        self._error = ""

    def problem(self) -> str:
        """Why the presets are not in effect yet; empty once they are."""
        if not self._names:
            return ""
        command = shlex.join(["everwrite", "preset", "apply", *self._names])
        return f"the configured presets are not applied yet{self._error}; if this lasts, run `{command}`"

    async def run(self) -> None:
        """Return when nothing is missing."""
        pause = POLL_SECONDS
        while self._names:
            try:
                self._names = [name for name in self._names if self._store.system_get(_APPLIED + name.encode()) is None]
                await self._apply(self._plan())
            except EverwriteError as error:
                self._error, pause = f" ({error})", min(1.5 * pause, RETRY_SECONDS_MAX)
            await trio.sleep(pause)

    def _plan(self) -> PresetPlan:
        homed = [each["prefix"] for each in self._homes.shown() if each["region"]]
        keeper = "" if self._regions() else self._region
        return plan(select(self._names).values(), self._configuration.document.settings, homed, keeper)

    async def _apply(self, missing: PresetPlan) -> None:
        document, regions = self._configuration.document, {self._region, *self._regions()}
        # One node acts, so that there is one choice of a home.
        if self._region != (document.leader or min(regions)) or self._node != min([self._node, *self._neighbours()]):
            return
        if missing.changes:
            await self._configuration.change(Wish({**missing.changes}, expected=document.version, cautious=True))
        elif not missing.homes:
            for name in self._names:
                self._store.system_set(_APPLIED + name.encode(), b"\1")
                self._written()
        elif document.leader and self._homes.table.confirmed:
            await self._mover.move(missing.homes[0].encode(), self._region)
