"""CONFIG SET of the limits, which evicts as in Redis: it has no `--force`, and applications send it when they start."""

import logging
from collections.abc import Mapping
from contextlib import suppress

from everwrite.errors import ConfigError
from everwrite.server.common.planning.plans import Effect
from everwrite.server.common.planning.sizes import Size
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish
from everwrite.server.control.planning.planner import Planner

__all__ = ["set_limits"]

logger = logging.getLogger("everwrite.config")


async def set_limits(configuration: ConfigAgent, planner: Planner, changes: Mapping[str, str | None]) -> None:
    """Make the change, and log the evictions that the planner predicts. Raises as `ConfigAgent.change`."""
    wish, effects = Wish(dict(changes)), list[Effect]()
    with suppress(ConfigError):  # this node may lag, so the leader decides
        effects = (await planner.plan(configuration.change_of(wish)._replace(force=False), shown=False)).effects
    await configuration.change(wish)
    for each in effects:
        if each.kind == "evict":
            logger.warning(
                "after CONFIG SET, %s (about %s) in %s are %s [event=limit_evicts]",
                each.subject, Size(each.keys or 0, each.bytes or 0), ", ".join(each.regions), each.text,
            )  # fmt: skip
