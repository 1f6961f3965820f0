"""The CLUSTER command: a region appears as a Redis Cluster.

It has one shard per leader while the `SlotMap` is active. Otherwise one primary has all slots and forwards what it does
not lead, so that a client that visits each primary for SCAN, KEYS or DBSIZE still sees every key once.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.crdt.placement import key_slot
from everwrite.server.commands.resp.arguments import OK, CommandError, shown
from everwrite.server.commands.resp.resp import Error, Verbatim
from everwrite.server.services.admin.server_commands import refusals_of
from everwrite.server.services.discovery.groups import Group, redis_id
from everwrite.server.services.discovery.locator import local_host
from everwrite.server.services.discovery.shards import SLOTS, Shard

if TYPE_CHECKING:
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers
    from everwrite.server.services.discovery.groups import Member
    from everwrite.server.services.discovery.locator import Locator
    from everwrite.server.services.discovery.slot_map import SlotMap

__all__ = ["RedisCluster"]

_UNSUPPORTED: Final = {
    "meet replicate": "'everwrite cluster add-node' adds a node",
    "forget reset": "'everwrite ring apply --remove' removes a node",
    "addslots addslotsrange delslots delslotsrange flushslots setslot": "the ring places the keys; 'everwrite ring "
    "apply' changes it",
    "bumpepoch set-config-epoch saveconfig": "the nodes agree on their ring and store it; 'everwrite ring show' "
    "shows it",
    "failover": "nodes elect their leader; SIGTERM makes a leader hand over, and 'everwrite drain' moves a region's "
    "clients",
    "countkeysinslot getkeysinslot": "keys are not indexed by slot; use SCAN",
    "links count-failure-reports": "there is no cluster bus; 'everwrite status' shows the links between nodes",
}
_STRANDED: Final = Error("CLUSTERDOWN this node cannot reach a majority of its replicas; ask another node")


class _Topology(NamedTuple):
    """What a client is told. `failed_slots`: how many have no leader."""

    shards: list[Shard]
    myself: Member
    failed_slots: int

    def with_myself(self) -> list[Shard]:
        """Clients need a line for the node that they ask, also if it stores no data."""
        if any(self.myself in shard.group.members for shard in self.shards):
            return self.shards
        first, *others = self.shards
        return [replace(first, group=replace(first.group, replicas=(*first.group.replicas, self.myself))), *others]


class RedisCluster:
    """The commands of the setting `redis_cluster`."""

    def __init__(self, config: NodeConfig, locator: Locator, slot_map: SlotMap) -> None:
        self._region, self._locator, self._slot_map = config.region, locator, slot_map
        self._shard_id = redis_id(config.cluster, config.region)
        self._on_redis_port = config.redis_port_discovery
        self._port_field = "port" if config.tls is None else "tls-port"

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            **refusals_of("cluster", _UNSUPPORTED),
            "readonly": partial(_read_replicas, True),
            "readwrite": partial(_read_replicas, False),
            # A partition that moves is served throughout, so no client gets ASK.
            "asking": lambda client, args: OK,
            "cluster|slots": partial(self._route, self._slots),
            "cluster|shards": partial(self._route, self._shards),
            "cluster|nodes": partial(self._route, self._nodes),
            "cluster|info": partial(self._describe, self._info),
            "cluster|replicas": self._replicas,
            "cluster|slaves": self._replicas,
            "cluster|keyslot": lambda client, args: key_slot(args[2]),
            "cluster|myid": lambda client, args: self._locator.own_id,
            "cluster|myshardid": partial(self._describe, self._own_shard_id),
        }

    def _route(self, reply: Callable[[_Topology], object], client: Client, args: list[bytes]) -> object:
        """Answer a query by which clients route. An error makes them ask another node; a stale map would keep them."""

        def current(topology: _Topology) -> object:
            return _STRANDED if self._locator.stranded and self._locator.needs_quorum(client) else reply(topology)

        return self._describe(current, client, args)

    def _describe(self, reply: Callable[[_Topology], object], client: Client, args: list[bytes]) -> object:
        host = local_host(client)

        def describe() -> object:
            return reply(self._topology(host))

        self._locator.update()
        if self._slot_map.active:
            return self._locator.answer_by(client, self._slot_map.election_deadline, describe)
        return self._locator.answer(client, lambda: self._region, describe)

    def _topology(self, host: str) -> _Topology:
        myself = self._locator.myself().at(host)
        if self._slot_map.active:
            shards = self._slot_map.shards(host)
            listed = (each for shard in shards for each in shard.group.members if each.id == myself.id)
            return _Topology(shards, next(listed, myself), round(SLOTS * self._slot_map.vacant))
        group = self._locator.group(self._region, host)
        if not self._on_redis_port:
            moved = {each.id: each.at(host) for each in self._locator.members_on("cluster", self._region).values()}
            myself, primary, *replicas = (
                replace(moved.get(each.id, each), alive=each.alive) for each in (myself, *group.members)
            )
            group = Group.of(primary, replicas, group.epoch)
        listed = (each for each in group.members if each.address == myself.address)
        return _Topology([Shard(group)], next(listed, myself), 0 if group.primary.alive else SLOTS)

    def _slots(self, topology: _Topology) -> object:
        rows = [
            [first, last, *([each.host, each.port, each.id, {}] for each in _serving(shard.group))]
            for shard in topology.shards
            for first, last in shard.ranges
        ]
        return sorted(rows, key=itemgetter(0))

    def _shards(self, topology: _Topology) -> object:
        def node(member: Member, group: Group) -> dict[str, object]:
            return {
                "id": member.id,
                self._port_field: member.port,
                "ip": member.host,
                "endpoint": member.host,
                "role": "master" if member is group.primary else "replica",
                "replication-offset": 0,
                "health": "online" if member.alive else "fail",
            }

        return [
            {"slots": [*chain(*shard.ranges)], "nodes": [node(each, shard.group) for each in shard.group.members]}
            for shard in topology.shards
        ]

    def _own_shard_id(self, topology: _Topology) -> object:
        """A shard is named by its members, so that a failover keeps its id."""
        if len(topology.shards) == 1:
            return self._shard_id
        groups = [shard.group for shard in topology.shards]
        group = next((each for each in groups if topology.myself in each.members), groups[0])
        return redis_id(*sorted(each.id for each in group.members))

    def _nodes(self, topology: _Topology) -> object:
        shards, myself = topology.with_myself(), topology.myself
        return Verbatim("".join(f"{_node_line(n, shard, myself)}\n" for shard in shards for n in shard.group.members))

    def _replicas(self, client: Client, args: list[bytes]) -> object:
        def replicas(topology: _Topology) -> object:
            wanted = shown(args[2])
            for shard in topology.with_myself():
                if wanted == shard.group.primary.id:
                    return [_node_line(each, shard, topology.myself) for each in shard.group.replicas]
                if any(each.id == wanted for each in shard.group.replicas):
                    raise CommandError("ERR The specified node is not a master")
            raise CommandError(f"ERR Unknown node {wanted}")

        return self._describe(replicas, client, args)

    def _info(self, topology: _Topology) -> object:
        groups = [shard.group for shard in topology.with_myself()]
        fields = {
            "state": "fail" if topology.failed_slots else "ok",
            "slots_assigned": SLOTS,
            "slots_ok": SLOTS - topology.failed_slots,
            "slots_pfail": 0,
            "slots_fail": topology.failed_slots,
            "known_nodes": sum(len(group.members) for group in groups),
            "size": len(groups),
            "current_epoch": max(group.epoch for group in groups),
            "my_epoch": next(group.epoch for group in groups if topology.myself in group.members),
        }
        return Verbatim("".join(f"cluster_{name}:{value}\r\n" for name, value in fields.items()))


def _serving(group: Group) -> list[Member]:
    return [group.primary, *(each for each in group.replicas if each.alive)]


def _node_line(member: Member, shard: Shard, myself: Member) -> str:
    """A line of CLUSTER NODES. The bus port and the ping times are 0, as there is no cluster bus."""
    group = shard.group
    primary, own = member is group.primary, member is myself
    flags = ["myself"] * own + ["master" if primary else "slave"] + ["fail"] * (not member.alive)
    link = "connected" if member.alive or own else "disconnected"
    line = f"{member.id} {member.address}@0 {','.join(flags)} {'-' if primary else group.primary.id} 0 0 {group.epoch}"
    return " ".join([line, link, *(f"{first}-{last}" for first, last in shard.ranges if primary)])


def _read_replicas(allowed: bool, client: Client, args: list[bytes]) -> object:
    client.reads_replicas = allowed
    return OK
