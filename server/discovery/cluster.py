"""The CLUSTER command: a region appears as a Redis Cluster of one shard, whose primary has all slots.

No command is answered with MOVED, because every node forwards. With one primary, a cluster client that visits each
primary for SCAN, KEYS or DBSIZE sees every key once, also in a sharded region.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from everwrite.server.discovery.groups import redis_id
from everwrite.server.discovery.locator import local_host
from everwrite.server.redis.arguments import OK, CommandError, shown
from everwrite.server.redis.resp import Error, Verbatim

if TYPE_CHECKING:
    from everwrite.server.conf.node_config import NodeConfig
    from everwrite.server.connections.client import Client
    from everwrite.server.discovery.groups import Group, Member
    from everwrite.server.discovery.locator import Locator
    from everwrite.server.server_commands.host import Handlers

__all__ = ["SLOTS", "RedisCluster", "key_slot"]

SLOTS: Final = 16384

_UNSUPPORTED: Final = {
    "meet replicate": "'everwrite cluster add-node' adds a node",
    "forget reset": "'everwrite ring apply --remove' removes a node",
    "addslots addslotsrange delslots delslotsrange flushslots setslot": "the ring places the keys; 'everwrite ring "
    "apply' changes it",
    "bumpepoch set-config-epoch saveconfig": "the nodes agree on their ring and store it; 'everwrite ring show' "
    "shows it",
    "failover": "nodes elect their leader; SIGTERM makes a leader hand over, and 'everwrite drain' moves a region's "
    "clients",
    "countkeysinslot getkeysinslot": "keys are not stored by slot; use SCAN",
    "links count-failure-reports": "there is no cluster bus; 'everwrite status' shows the links between nodes",
}


def key_slot(key: bytes) -> int:
    """A key's slot in Redis Cluster: the CRC16 of its hash tag, or else of the whole key, modulo 16,384."""
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and closed else key, 0) % SLOTS


class RedisCluster:
    """The commands of the setting `redis_cluster`."""

    def __init__(self, config: NodeConfig, locator: Locator) -> None:
        self._region, self._locator = config.region, locator
        self._shard_id = redis_id(config.cluster, config.region)
        self._port_field = "port" if config.tls is None else "tls-port"

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        refusals = {
            f"cluster|{name}": partial(_refuse, name, reason)
            for names, reason in _UNSUPPORTED.items()
            for name in names.split()
        }
        return {
            **refusals,
            # Every node serves every key at the connection's consistency level, so these change nothing.
            **dict.fromkeys(("readonly", "readwrite", "asking"), lambda client, args: OK),
            "cluster|slots": partial(self._describe, self._slots),
            "cluster|shards": partial(self._describe, self._shards),
            "cluster|nodes": partial(self._describe, self._nodes),
            "cluster|info": partial(self._describe, self._info),
            "cluster|replicas": self._replicas,
            "cluster|slaves": self._replicas,
            "cluster|keyslot": lambda client, args: key_slot(args[2]),
            "cluster|myid": lambda client, args: self._locator.own_id,
            "cluster|myshardid": lambda client, args: self._shard_id,
        }

    def _describe(self, reply: Callable[[Group, Member], object], client: Client, args: list[bytes]) -> object:
        host = local_host(client)

        def describe() -> object:
            group, myself = self._locator.group(self._region, host), self._locator.myself().at(host)
            return reply(group, next((each for each in group.members if each.address == myself.address), myself))

        return self._locator.answer(client, lambda: self._region, describe)

    def _slots(self, group: Group, _myself: Member) -> object:
        members = [group.primary, *(each for each in group.replicas if each.alive)]
        return [[0, SLOTS - 1, *([each.host, each.port, each.id, {}] for each in members)]]

    def _shards(self, group: Group, _myself: Member) -> object:
        nodes = [
            {
                "id": each.id,
                self._port_field: each.port,
                "ip": each.host,
                "endpoint": each.host,
                "role": "master" if each is group.primary else "replica",
                "replication-offset": 0,
                "health": "online" if each.alive else "fail",
            }
            for each in group.members
        ]
        return [{"slots": [0, SLOTS - 1], "nodes": nodes}]

    def _nodes(self, group: Group, myself: Member) -> object:
        return Verbatim("".join(f"{_node_line(each, group, myself)}\n" for each in _including(group, myself).members))

    def _replicas(self, client: Client, args: list[bytes]) -> object:
        def replicas(group: Group, myself: Member) -> object:
            group, wanted = _including(group, myself), shown(args[2])
            if wanted == group.primary.id:
                return [_node_line(each, group, myself) for each in group.replicas]
            if any(each.id == wanted for each in group.replicas):
                raise CommandError("ERR The specified node is not a master")
            raise CommandError(f"ERR Unknown node {wanted}")

        return self._describe(replicas, client, args)

    def _info(self, group: Group, myself: Member) -> object:
        served = SLOTS if group.primary.alive else 0
        fields = {
            "state": "ok" if served else "fail",
            "slots_assigned": SLOTS,
            "slots_ok": served,
            "slots_pfail": 0,
            "slots_fail": SLOTS - served,
            "known_nodes": len(_including(group, myself).members),
            "size": 1,
            "current_epoch": group.epoch,
            "my_epoch": group.epoch,
        }
        return Verbatim("".join(f"cluster_{name}:{value}\r\n" for name, value in fields.items()))


def _including(group: Group, myself: Member) -> Group:
    """Clients need a line for the node that they ask, also if it stores no data."""
    return group if myself in group.members else replace(group, replicas=(*group.replicas, myself))


def _node_line(member: Member, group: Group, myself: Member) -> str:
    """A line of CLUSTER NODES. The bus port and the ping times are 0, as there is no cluster bus."""
    primary, own = member is group.primary, member is myself
    flags = ["myself"] * own + ["master" if primary else "slave"] + ["fail"] * (not member.alive)
    link = "connected" if member.alive or own else "disconnected"
    line = f"{member.id} {member.address}@0 {','.join(flags)} {'-' if primary else group.primary.id} 0 0 {group.epoch}"
    return f"{line} {link} 0-{SLOTS - 1}" if primary else f"{line} {link}"


def _refuse(name: str, reason: str, client: Client, args: list[bytes]) -> Error:
    return Error(f"ERR CLUSTER {name.upper()} is not supported by Everwrite: {reason}")
