"""Tracks the primary of each region, from this region's leases and the other regions' health reports.

The primary is the leader of partition 0. In an unsharded region that node leads every partition. In a sharded one it
forwards the commands for other leaders, so a client that sends it everything still gets correct results.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Literal

import trio

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.cadence import next_beat, next_poll
from everwrite.server.control.region_health.health import LOOK_SECONDS, Finding
from everwrite.server.control.region_health.listeners import Roster
from everwrite.server.services.discovery.groups import Group, Member, redis_id, reported_roster, serving_region
from everwrite.server.services.discovery.stranding import Persisting, is_cut_off
from everwrite.util.host_port import split_host_port

if TYPE_CHECKING:
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.control.region_health.health import Health
    from everwrite.server.control.region_health.listeners import AddressBook
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["Later", "Locator", "local_host"]

# How long after the loss of a leader queries wait for its successor: above the usual election, and below the 2 s
# that Jedis waits for a reply.
ELECTION_SECONDS: Final = 1.8
# A node that was merely paused finds its peers again within this time.
STRANDED_SECONDS: Final = 1.0
LEADERLESS_LOOK_SECONDS: Final = 0.1
_UNKNOWN: Final = Roster("", {})

# Replies to a client with what the coroutine function returns; see `Access.later`.
Later = Callable[["Client", Callable[[], Awaitable[object]]], object]


def local_host(client: Client) -> str:
    """The address at which a client has reached this node."""
    return client.local_address.rpartition(":")[0].strip("[]")


class Locator:
    """The primaries and replicas that this node names to clients.

    Attributes:
        leaders: The primary's name for each tracked region that has one now.
        cut_off: Whether this node has lost its leaders and the majority of its replicas.
        stranded: Whether that has lasted for `STRANDED_SECONDS`.
        watchers: Functions that `update` calls, so that they see every primary that a client is told of.
    """

    def __init__(
        self,
        config: NodeConfig,
        membership: Membership,
        coordination: Coordination,
        health: Health,
        addresses: AddressBook,
        drained: Callable[[], Mapping[str, str]],
        later: Later,
        level_of: Callable[[Client], int],
    ) -> None:
        self._config, self._membership, self._coordination, self._health = config, membership, coordination, health
        self._addresses, self._drained, self._later, self._level_of = addresses, drained, later, level_of
        self.cut_off = self.stranded = False
        self._stranding = Persisting(STRANDED_SECONDS)
        self.leaders: dict[str, str] = {}
        self.watchers: list[Callable[[], object]] = []
        self.own_id = redis_id(config.cluster, config.region, config.node)
        self._last: dict[str, Member] = {}
        self._remote: dict[str, Roster] = {}
        self._lost_at = {config.region: trio.current_time()}
        self._updated = trio.Event()

    async def run(self) -> None:
        """Follow elections and health reports until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow, self._coordination.leadership.wait_change)
            nursery.start_soon(self._follow, self._next_look)

    async def _next_look(self) -> None:
        undecided = not self.stranded and self._config.region not in self.leaders
        await (next_beat(LEADERLESS_LOOK_SECONDS) if undecided else next_poll(LOOK_SECONDS))

    async def _follow(self, wait: Callable[[], Awaitable[object]]) -> None:
        while True:
            self.update()
            self._updated.set()
            self._updated = trio.Event()
            await wait()

    def regions(self) -> list[str]:
        """The tracked regions: this one, and with region failover all."""
        return self._health.regions() if self._config.sentinel_region_failover else [self._config.region]

    def serving_region(self, home: str) -> str:
        """The region to which the clients of `home` are sent."""
        if not self._config.sentinel_region_failover:
            return home
        states = self._health.states()
        located = {name: state for name, state in states.items() if name == home or name in self._last}
        return serving_region(home, located, self._drained())

    def update(self) -> None:
        """Bring `leaders` up to date. A leader counts once its client address is known."""
        leaders = {}
        for region in self.regions():
            node = self._own_leader() if region == self._config.region else self._remote_leader(region)
            if node and (member := self._member(region, node)) is not None:
                leaders[region], self._last[region] = node, member
            elif region in self.leaders:
                self._lost_at[region] = trio.current_time()
        self.leaders = leaders
        ring, node, shown = self._membership.ring, self._config.node, self._coordination.leadership.shown
        self.cut_off = ring is not None and is_cut_off(ring, node, shown, self._coordination.living_neighbours())
        self.stranded = self._stranding.observe(self.cut_off, trio.current_time())
        for watcher in self.watchers:
            watcher()

    def needs_quorum(self, client: Client) -> bool:
        """Whether a client's consistency level is above ONE."""
        return self._level_of(client) != Level.ONE

    def is_blind(self, region: str) -> bool:
        """Whether this node is stranded and knows no primary of `region`, which other nodes may know."""
        return self.stranded and region not in self.leaders

    def answer(self, client: Client, region: Callable[[], str], reply: Callable[[], object]) -> object:
        """Answer a command with `reply()`: at once, or when the election in `region()` has ended or is overdue.

        A client that is told of no primary fails its commands, and one that is told of a follower stays there.
        """

        def deadline() -> float:
            name = region()
            return 0.0 if name in self.leaders else self._lost_at.get(name, 0.0) + ELECTION_SECONDS

        return self.answer_by(client, deadline, reply)

    def answer_by(self, client: Client, deadline: Callable[[], float], reply: Callable[[], object]) -> object:
        """As `answer`, for any election. `deadline()` is the trio time at which it is overdue, and 0 after it."""

        async def after_election() -> object:
            with trio.move_on_at(deadline()):
                while deadline() and not self.stranded:
                    await self._updated.wait()
            return reply()

        self.update()
        return reply() if self.stranded or deadline() <= trio.current_time() else self._later(client, after_election)

    def primary(self, region: str) -> Member | None:
        """A region's primary; the last one, marked as not alive, while it has none; None if none was ever known."""
        last = self._last.get(region)
        return last if last is None or region in self.leaders else replace(last, alive=False)

    def myself(self) -> Member:
        """This node."""
        member = self._member(self._config.region, self._config.node)
        assert member is not None, "the node is not listening yet"
        return member

    def members(self, region: str) -> list[Member]:
        """The data nodes of a region whose client addresses are known."""
        return list(self._members(region).values())

    def successors(self) -> list[Member]:
        """The nodes for this one's clients when it stops: the leader, or in a sharded region all that serve."""
        region, ring = self._config.region, self._membership.ring
        reports = self._health.fresh(trio.current_time(), region)
        ailing = {report.node for report in reports if report.finding is Finding.DOWN or report.bootstrapping}
        wanted = ring.data_nodes() if ring is not None and ring.sharded else [self.leaders.get(region)]
        return [
            member
            for node, member in self._members(region).items()
            if node in wanted and node != self._config.node and member.alive and node not in ailing
        ]

    def members_on(self, kind: Literal["cluster", "sentinel"], region: str) -> dict[str, Member]:
        """A region's data nodes that have announced such a port, by name, with their addresses there."""
        found = {}
        for node, member in self._members(region).items():
            announced = self._announced(kind, region, node)
            with suppress(ValueError):
                host, port = (member.host, int(announced[1:])) if announced[:1] == ":" else split_host_port(announced)
                found[node] = replace(member, host=host, port=port)
        return found

    def _announced(self, kind: Literal["cluster", "sentinel"], region: str, node: str) -> str:
        if kind == "sentinel" and region in self._remote:
            return self._remote[region].sentinels.get(node, "")
        return getattr(self._addresses.of(region, node), kind, "")

    def rosters(self, elsewhere: bool) -> dict[str, Roster]:
        """This region for the health report. A node has links to only some nodes of another region, or to none.

        With `elsewhere`, for a neighbour without data, also the other regions.
        """
        region = self._config.region
        nodes = {node: (each.host, each.port, each.alive) for node, each in self._members(region).items()}
        sentinels = {node: address for node in nodes if (address := self._announced("sentinel", region, node))}
        return {**(self._remote if elsewhere else {}), region: Roster(self.leaders.get(region, ""), nodes, sentinels)}

    def data_node_count(self, region: str) -> int:
        """The number of a region's data nodes, including those that this node has never heard."""
        ring = self._membership.ring_of(region)
        return len(ring.data_nodes() if ring is not None else self.members(region))

    def group(self, region: str, host: str) -> Group:
        """A region's nodes, for a client that has reached this node at `host`."""
        members = [member.at(host) for member in self.members(region)]
        primary = self.primary(region) or replace(next(iter(members), self.myself()), alive=False)
        tenures = self._coordination.leadership.shown.tenures if region == self._config.region else ()
        # The start of a tenure is a hybrid timestamp. Its milliseconds fit into a double.
        return Group.of(primary.at(host), members, max((start >> 16 for _, _, start in tenures), default=0))

    def _own_leader(self) -> str | None:
        ring, node, leadership = self._membership.ring, self._config.node, self._coordination.leadership
        if ring is None:
            return None
        shown, data_nodes = leadership.shown, ring.data_nodes()
        if not shown.leased or data_nodes == (node,):
            return min({node, *self._coordination.living_neighbours()}.intersection(data_nodes), default=None)
        if shown.valid & 1:
            return node
        relay = next((name for name, partitions in shown.relays if partitions & 1), None)
        if relay is not None and shown.tenures and not ring.sharded:
            # Only this node's link to the leader is down, so the others go on naming it.
            return max(shown.tenures, key=lambda tenure: tenure[2])[0]
        return leadership.leader_of(0) or relay

    def _remote_leader(self, region: str) -> str:
        source = region if self._membership.stores else self._config.region
        roster = reported_roster(region, self._health.fresh(trio.current_time(), source))
        if roster is None and region in self._remote:
            last = self._remote[region]
            nodes = {node: (host, port, False) for node, (host, port, _) in last.nodes.items()}
            roster = Roster("", nodes, last.sentinels)
        if roster is None:
            return ""
        self._remote[region] = roster
        return roster.leader

    def _members(self, region: str) -> dict[str, Member]:
        if region == self._config.region:
            ring, living = self._membership.ring, {self._config.node, *self._coordination.living_neighbours()}
            nodes = {node: node in living for node in (ring.data_nodes() if ring is not None else ())}
        else:
            nodes = {node: alive for node, (_, _, alive) in self._remote.get(region, _UNKNOWN).nodes.items()}
        found = {node: self._member(region, node) for node in nodes}
        return {node: replace(member, alive=nodes[node]) for node, member in found.items() if member is not None}

    def _member(self, region: str, node: str) -> Member | None:
        try:
            return Member(redis_id(self._config.cluster, region, node), *self._address(region, node))
        except ValueError:
            return None

    def _address(self, region: str, node: str) -> tuple[str, int]:
        """A node's client address. Raises ValueError if it has announced none, or a malformed one."""
        host, port, _ = self._remote.get(region, _UNKNOWN).nodes.get(node, ("", 0, False))
        if host:
            return host, port
        config, listeners = self._config, self._addresses.of(region, node)
        if listeners is None:
            raise ValueError(f"{region}/{node} has not announced an address")
        if listeners.clients or not listeners.redis.startswith(":"):
            return split_host_port(listeners.clients or listeners.redis)
        # It listens on all addresses and does not know its own, so clients reach it where this node does.
        port = int(listeners.redis[1:])
        if (region, node) == (config.region, config.node):
            return "", port
        dialled = (peer.address for peer in self._membership.peers if (peer.region, peer.node) == (region, node))
        return split_host_port(next(dialled, None) or "")[0], port
