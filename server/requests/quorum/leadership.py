"""Passes the region's leaders from the lease machine to the native request path."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import trio

from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.requests.connections.connection import get_monotonic_ns

if TYPE_CHECKING:
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["ReactorLeaders"]


class ReactorLeaders:
    """The leaders as `frontend` knows them. `shown` is the last `LeadersChanged`."""

    def __init__(self, frontend: Frontend) -> None:
        self.shown = LeadersChanged()
        self.tenure_watchers: list[Callable[[Sequence[tuple[str, int, int]]], None]] = []
        self._frontend = frontend
        self._members: Sequence[str] = ()
        self._changed = trio.Event()

    def changed(self, shown: LeadersChanged) -> None:
        """Take an effect of the lease machine."""
        before, self.shown = self.shown, shown
        # In this order a pause between the two readings shortens the lease.
        until_ns = get_monotonic_ns() + int((shown.until - trio.current_time()) * 1e9)
        if _roles(shown) != _roles(before) or shown.tenures != before.tenures:
            for watcher in self.tenure_watchers:
                watcher(shown.tenures)
            self.place(self._members)
            self._changed.set()
            self._changed = trio.Event()
        # Last, so that no reply is released under the old roles and the new lease.
        self._frontend.cluster.renew_lease(until_ns, shown.ceiling)

    def place(self, members: Sequence[str]) -> None:
        """Tell the frontend the roles and routes. `members`: the nodes by their numbers there."""
        self._members, shown = members, self.shown
        leaders, relays = (
            {members.index(node): partitions for node, partitions in routes if node in members[1:]}
            for routes in (shown.leaders, shown.relays)
        )
        self._frontend.cluster.set_tenures(
            {members.index(node): (origin, start) for node, origin, start in shown.tenures if node in members}
        )
        masks = shown.tenure, shown.valid, shown.leading, shown.catching_up
        self._frontend.cluster.set_leaders(shown.leased, masks, leaders, relays)

    def leader_of(self, partition: int) -> str | None:
        """The node that leads a partition, if this node knows and can reach one."""
        if self.shown.leading >> partition & 1:
            return self._members[0]
        return next((node for node, partitions in self.shown.leaders if partitions >> partition & 1), None)

    async def wait_change(self) -> None:
        """Wait for the next change of a role or a route."""
        await self._changed.wait()

    async def handed_over(self) -> None:
        """Wait until this node leads nothing, and knows a leader for all that it led."""
        led = self.shown.tenure
        while self.shown.leased and (self.shown.tenure or led & ~sum(mask for _, mask in self.shown.leaders)):
            await self._changed.wait()


def _roles(shown: LeadersChanged) -> tuple[object, ...]:
    return shown.leased, shown.tenure, shown.valid, shown.leading, shown.catching_up, shown.leaders, shown.relays
