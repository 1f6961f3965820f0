"""Declaring regions failed by hand, restoring them, and saying beforehand what that does: the shell of
failed_regions.py and plan.py."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from everwrite.errors import Unavailable
from everwrite.server.control.region_health.failed_regions import Failure, counting, end_failure, failures, note_failure
from everwrite.server.control.region_health.health import Finding
from everwrite.server.control.region_health.plan import Action, Obstacle, Situation, failing_obstacles, plan
from everwrite.server.control.region_health.rpo import Missed
from everwrite.server.control.region_health.rpo_agent import MissedAgent
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.replication.replicator.replication import Replicator
    from everwrite.server.requests.homes.drain_switch import DrainSwitch
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["Failing"]

logger = logging.getLogger("everwrite.health")


class Failing:
    """Declares regions failed, and restores them. `regions` gives the reachable nodes of other regions, `positions`
    asks a region for its log positions, and `changed` is called after a write."""

    def __init__(
        self,
        store: Database,
        folder: Path,
        health: HealthAgent,
        homes: Homes,
        switch: DrainSwitch,
        replicator: Replicator,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        positions: Callable[[str], Awaitable[Mapping[int, int] | None]],
        changed: Callable[[], object],
    ) -> None:
        self._store = store
        self._health = health
        self._homes, self._switch = homes, switch
        self._replicator = replicator
        self._regions = regions
        self._changed = changed
        self._own = replicator.identity.region
        self.missed = MissedAgent(
            store,
            folder,
            handlers=replicator.handlers,
            hears=self._hears,
            positions=positions,
            complete=self._complete,
        )
        health.failure_followers.append(self._ended)

    # -- by hand ----------------------------------------------------------------------------------

    def fail(self, region: str, *, by: str, reason: str, force: bool) -> str | None:
        """Declare a region failed, in all regions and until it is restored; why that isn't done, or None."""
        obstacles = failing_obstacles(region, self._situation(region))
        if refusal := _refusal(obstacles, force=force):
            return refusal
        note_failure(self._store, region, Failure(by, self._store.now_ms(), reason, forced=force))
        self._written()
        return None

    async def restore(self, region: str, *, force: bool) -> list[str]:
        """Have a region write for its clients again, and count as it is found. Raises `Unavailable`: nothing is
        different then. Returns warnings for the operator."""
        warnings: list[str] = []
        if region in self._homes.drained() or region not in failures(self._store):
            await self._switch.drain(region, None, force=force, warn=warnings.append)
        declared = failures(self._store)
        counted = counting(declared, {*self._health.health.regions(), *declared})
        # One that didn't count, for this one's sake, would from now on, and while this one is yet to recover.
        for each in {region, *(declared.keys() - counted.keys())}:
            end_failure(self._store, each)
        self._written()
        return warnings

    def _written(self) -> None:
        # A restart must not forget it.
        self._store.commit()
        self._changed()
        self._health.look()

    def plan(self, action: Action, region: str, to: str | None) -> dict[str, Any]:
        """What something would do, and what would prevent it; see plan.py. Changes nothing."""
        refusal = None
        if action is not Action.FAIL:
            try:
                self._switch.check_drain(region, to)
            except Unavailable as error:
                refusal = str(error)
        return plan(action, region, to, self._situation(region), refusal)

    def _situation(self, region: str) -> Situation:
        now, health, regions = trio.current_time(), self._health.health, self._regions()
        told = health.fresh(now, region)
        reachable = {self._own: True, **{name: bool(nodes) for name, nodes in regions.items()}}
        behind = [lag for each in told for other, lag in each.behind.items() if reachable.get(other)]
        return Situation(
            reachable=reachable,
            states=health.states(),
            declared=failures(self._store),
            drained=self._homes.drained(),
            homes=self._homes.by_name(),
            lags=health.lags(now, region),
            behind=max(behind, default=(0.0, 0)),
            away=self._away(region, {each.node for each in told}, {node for each in told for node in each.away}),
        )

    def _away(self, region: str, heard: set[str], unheard: set[str]) -> list[str]:
        """The nodes of a region that can't be reached: its own nodes know better than this one, if any tells."""
        if heard:
            return sorted(unheard)
        ring = self._replicator.membership.ring_of(region)
        return sorted(ring.nodes) if ring is not None else [region]

    # -- what had not left a region ---------------------------------------------------------------

    def _ended(self, region: str) -> None:
        if region != self._own and self._replicator.membership.stores:
            self.missed.begin(region)

    def _hears(self, region: str) -> bool | None:
        if region in self._replicator.membership.left_out:
            return None
        found = self._health.health.verdicts(trio.current_time()).get(region, Finding.DOWN)
        return found is not Finding.DOWN

    def _complete(self, missed: Missed) -> None:
        more = "" if missed.exact else "at least "
        text = (
            f"{more}{plural(missed.count, 'write was', 'writes were')} unreplicated when it failed: "
            f"`everwrite conflicts list --unreplicated --region {missed.region}`"
        )
        if missed.exact and not missed.count:
            text = "no write was unreplicated when it failed"
        logger.log(
            logging.WARNING if missed.count else logging.INFO, "all writes of region %s have arrived: %s "
            "[event=region_missed]", missed.region, text,
        )  # fmt: skip
        self._health.note(missed.region, "its last writes have come", [text], missed=missed.count)


def _refusal(obstacles: Sequence[Obstacle], *, force: bool) -> str | None:
    """What prevents something all the same, in words."""
    for obstacle in obstacles:
        if not (force and obstacle.forced):
            return obstacle.why + ("; --force overrides this" if obstacle.forced else "")
    return None
