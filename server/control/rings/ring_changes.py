"""Submit a ring change and wait for the region to decide on it."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, Final

import trio

from everwrite.server.common.placement import driver
from everwrite.server.common.placement.plan import Change
from everwrite.server.control.rings.ring_host import LocalRing

__all__ = ["APPLY_SECONDS_MAX", "Pin", "Traffic", "carry_out", "with_layout"]

# How long the nodes may take to agree on a change.
APPLY_SECONDS_MAX: Final = 10.0
POLL_SECONDS: Final = 0.01

# Collects the commands that a split of replica sets would break; see `inspection.multi_key_traffic`.
Traffic = Callable[[], Awaitable[Mapping[str, Any]]]
# Adds pins to the placement rule; see `pinning.Pinning.pin`.
Pin = Callable[[Collection[bytes]], Awaitable[list[str]]]


def with_layout(host: LocalRing, change: Change) -> Change:
    """`change`, saying whether it spreads the region: only if the operator or the settings have chosen that.

    An unsharded region that places keys by slot has no layout to keep, so it forms replica groups.
    """
    ring, slots, spread = host.ring, host.placement.slots, change.spread
    if spread is None:
        spread = change.regroup or bool(change.add and (host.spreads or slots))
    regroups = spread and slots and ring is not None and not ring.sharded and ring.replication_factor > 1
    return replace(change, spread=spread, regroup=change.regroup or regroups)


async def carry_out(host: LocalRing, change: Change) -> driver.Request:
    """Ask for a change, and wait until it is agreed on or refused, APPLY_SECONDS_MAX at most."""
    try:
        wanted = host.change(with_layout(host, change))
    except ValueError as error:
        return driver.Request(change, error=str(error))
    try:
        with trio.move_on_after(APPLY_SECONDS_MAX):
            # It is done in the middle of what the node does with messages, where nothing waits for it.
            while not wanted.done:  # noqa: ASYNC110
                await trio.sleep(POLL_SECONDS)
    finally:
        host.forget(wanted)
    return wanted
