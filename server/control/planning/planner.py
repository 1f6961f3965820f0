"""The gate that every change of the effective rules passes; see docs/reference/configuration.md."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.common.planning.changes import Change, Conditions
from everwrite.server.common.planning.invariants import violations
from everwrite.server.common.planning.plans import ChangePlan, Draft
from everwrite.server.common.planning.sizes import Sizes
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules

__all__ = ["Planner"]

logger = logging.getLogger("everwrite.config")

# Clients are served in between.
PREFIXES_AT_ONCE: Final = 4


@dataclass(eq=False)
class Planner:
    """Plans changes of `state()` at `version()`, on a node of `region`. `measure` is that of measuring.py."""

    region: str
    state: Callable[[], ClusterState]
    conditions: Callable[[], Conditions]
    version: Callable[[], int]
    measure: Callable[[Draft, bool], Awaitable[Sizes]]

    def rules(self) -> EffectiveRules:
        """The rules by which clients are served now."""
        return EffectiveRules(self.state()._replace(residency=self.conditions().residency.serving))

    async def plan(self, change: Change, *, shown: bool = True) -> ChangePlan:
        """What a change would do. Unless the plan is `shown`, only the sizes that can refuse it are measured."""
        draft, version = Draft(self.state(), change, self.conditions()), self.version()
        for at, prefix in enumerate(draft.prefixes, 1):
            draft.compare(prefix)
            if not at % PREFIXES_AT_ONCE:
                await trio.lowlevel.checkpoint()
        return draft.plan(await self.measure(draft, shown), version)

    async def check(self, change: Change) -> None:
        """Raise `ConfigError` if a change is refused. Otherwise log its warnings, which HTTP clients do not see."""
        if refusal := self.violation(change):
            raise ConfigError(f"nothing was changed: {refusal}")
        plan = await self.plan(change, shown=False)
        if plan.refusals:
            # `force` overrides all forceable ones, so the operator has to see them together.
            final = [each for each in plan.refusals if not each.forceable]
            refusal = "; also, ".join(each.text for each in final[:1] or plan.refusals)
            raise ConfigError(f"nothing was changed: {refusal}")
        for text in plan.warnings:
            logger.warning("%s [event=plan_warning]", text)

    def violation(self, change: Change) -> str:
        """Why a change is refused whatever keys exist, or an empty string. That decides drains and expulsions."""
        return next(violations(self.state(), change, self.conditions()), "")
