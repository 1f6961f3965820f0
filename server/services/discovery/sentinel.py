"""The SENTINEL command and its events. Every node is a sentinel."""

import ipaddress
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.commands.resp.resp import NULL_ARRAY, Error, Simple
from everwrite.server.commands.table.pubsub import SWITCH_MASTER
from everwrite.server.services.admin.server_commands import refusals_of
from everwrite.server.services.discovery.groups import Group, Member
from everwrite.server.services.discovery.locator import local_host
from everwrite.server.services.discovery.sentinel_events import MasterWatch

if TYPE_CHECKING:
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers
    from everwrite.server.services.discovery.locator import Locator

__all__ = ["Sentinel"]

_UNSUPPORTED: Final = {
    "failover": "nodes elect their leader; SIGTERM makes a leader hand over, and 'everwrite drain' moves a region's "
    "clients",
    "monitor remove reset": "a node monitors its own cluster; 'everwrite cluster add-node' and 'everwrite ring apply' "
    "change its nodes",
    "set config flushconfig": "the node's settings sentinel_master_name and sentinel_region_failover configure it",
}


class Sentinel:
    """Answers for the master `sentinel_master_name`, and with region failover for `NAME.REGION` of every region.

    `announce(channel, payload)` publishes to the subscribers of this node only, as each Redis Sentinel does.
    """

    def __init__(self, config: NodeConfig, locator: Locator, announce: Callable[[bytes, bytes], object]) -> None:
        self._config, self._locator, self._announce = config, locator, announce
        self._watches: defaultdict[str, MasterWatch] = defaultdict(MasterWatch)
        # Until then only `+switch-master` is published, to spare applications that subscribe to `*`.
        self._in_use = bool(config.sentinel_port)
        # Where a client last reached this node: its address in events, if it knows no other.
        self._local_host = ""
        locator.watchers.append(self._publish_events)

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            **refusals_of("sentinel", _UNSUPPORTED),
            "sentinel|get-master-addr-by-name": self._master_address,
            "sentinel|masters": self._masters,
            "sentinel|master": partial(self._about, self._master),
            "sentinel|replicas": partial(self._listing, self._replicas),
            "sentinel|slaves": partial(self._listing, self._replicas),
            "sentinel|sentinels": partial(self._listing, self._sentinels),
            "sentinel|ckquorum": partial(self._about, self._check_quorum),
            "sentinel|myid": lambda client, args: self._locator.own_id,
        }

    def role(self, of_data: Callable[[Client, list[bytes]], object], client: Client, args: list[bytes]) -> object:
        """The reply to ROLE. `of_data` gives it on the other ports."""
        return ["sentinel", [*self._homes()]] if client.sentinel else of_data(client, args)

    def _homes(self) -> dict[str, str]:
        """The region whose clients use each master name."""
        name = self._config.sentinel_master_name
        regions = self._locator.regions() if self._config.sentinel_region_failover else ()
        return {name: self._config.region, **{f"{name}.{region}": region for region in regions}}

    def _region(self, name: str) -> str:
        """The region that serves a master name now."""
        return self._locator.serving_region(self._homes().get(name, self._config.region))

    def _group(self, name: str, client: Client) -> Group:
        return self._locator.group(self._region(name), local_host(client))

    def _answer(self, client: Client, name: str, reply: Callable[[str, Client], object]) -> object:
        self._in_use = True
        # Events go to all subscribers, so a local probe must not replace an address that remote ones can reach.
        self._local_host = max(local_host(client), self._local_host, key=_reach)
        return self._locator.answer(client, partial(self._region, name), partial(reply, name, client))

    def _about(self, reply: Callable[[str, Client], object], client: Client, args: list[bytes]) -> object:
        if (name := shown(args[2])) not in self._homes():
            raise CommandError("ERR No such master with that name")
        return self._answer(client, name, reply)

    def _listing(self, reply: Callable[[str, Client], object], client: Client, args: list[bytes]) -> object:
        def listing(name: str, client: Client) -> object:
            # node-redis, and redis-py for replicas, ask the next sentinel only after an error.
            if self._locator.is_blind(self._region(name)) and self._locator.needs_quorum(client):
                return Error("NOQUORUM this node cannot reach a majority of its replicas; ask another sentinel")
            return reply(name, client)

        return self._about(listing, client, args)

    def _master_address(self, client: Client, args: list[bytes]) -> object:
        def address(name: str, client: Client) -> object:
            primary = self._group(name, client).primary
            # On null, clients ask the next sentinel, which may be on the majority's side of a partition.
            return [primary.host, str(primary.port)] if primary.alive else NULL_ARRAY

        name = shown(args[2])
        return self._answer(client, name, address) if name in self._homes() else NULL_ARRAY

    def _masters(self, client: Client, args: list[bytes]) -> object:
        def masters(_name: str, client: Client) -> object:
            return [self._master(name, client) for name in self._homes()]

        return self._answer(client, self._config.sentinel_master_name, masters)

    def _master(self, name: str, client: Client) -> dict[str, str]:
        group = self._group(name, client)
        return {
            **_instance(name, group.primary, "master"),
            "role-reported": "master",
            "config-epoch": str(group.epoch),
            "num-slaves": str(len(self._replicas(name, client))),
            "num-other-sentinels": str(len(self._sentinels(name, client))),
            "quorum": str(self._quorum(name)),
        }

    def _replicas(self, name: str, client: Client) -> list[dict[str, str]]:
        group = self._group(name, client)
        if client.sentinel and self._config.follower_role != "replica":
            return []  # Predis fails on a listed replica that reports the role of a master
        return [
            {
                **_instance(replica.address, replica, "slave"),
                "role-reported": "slave" if self._config.follower_role == "replica" else "master",
                "master-link-status": "ok" if replica.alive and group.primary.alive else "err",
                "master-host": group.primary.host,
                "master-port": str(group.primary.port),
            }
            for replica in group.replicas
        ]

    def _sentinels(self, name: str, client: Client) -> list[dict[str, str]]:
        # Clients add these to their list. In another region the plain name stands for that region's leader.
        regions = [self._config.region] if name == self._config.sentinel_master_name else self._locator.regions()
        locator, host = self._locator, local_host(client)
        if client.sentinel:
            found = [each for region in regions for each in locator.members_on("sentinel", region).values()]
        else:
            found = [each for region in regions for each in locator.members(region)]
        reached = sum(each.alive for each in locator.members(self._config.region))
        if 2 * reached <= locator.data_node_count(self._config.region):
            # This node may be the one that is cut off, and Redisson forgets the sentinels that are flagged.
            found = [replace(each, alive=True) for each in found]
        own = next((each for each in found if each.id == locator.own_id), locator.myself()).at(host).address
        members = {each.at(host).address: each for each in found}
        return [_instance(each.id, each, "sentinel") for address, each in members.items() if address != own]

    def _quorum(self, name: str) -> int:
        return self._locator.data_node_count(self._region(name)) // 2 + 1

    def _check_quorum(self, name: str, _client: Client) -> object:
        region = self._region(name)
        usable = sum(member.alive for member in self._locator.members(region))
        if usable < self._quorum(name):
            return Error(f"NOQUORUM {usable} usable Sentinels. A majority of the data nodes of {region} is down")
        return Simple(f"OK {usable} usable Sentinels. Quorum and failover authorization can be reached")

    def _publish_events(self) -> None:
        for name, home in self._homes().items():
            region = self._locator.serving_region(home)
            if (primary := self._locator.primary(region)) is None:
                continue
            group = Group.of(primary, self._locator.members(region))
            for channel, payload in self._watches[name].events(name, group, self._local_host, trio.current_time()):
                if self._in_use or channel == SWITCH_MASTER:
                    self._announce(channel, payload.encode())


def _reach(host: str) -> int:
    """2 for an address that other hosts can use, 1 for loopback, and 0 for a Unix socket."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return 0
    return 1 if (getattr(address, "ipv4_mapped", None) or address).is_loopback else 2


def _instance(name: str, member: Member, kind: str) -> dict[str, str]:
    flags = kind if member.alive else f"s_down,{kind},disconnected"
    return {"name": name, "ip": member.host, "port": str(member.port), "runid": member.id, "flags": flags}
