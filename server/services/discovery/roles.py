"""With `follower_role = "replica"`: ROLE, HELLO and INFO describe the primary and replicas that discovery names."""

from typing import TYPE_CHECKING

from everwrite.server.services.discovery.locator import local_host

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.discovery.groups import Group
    from everwrite.server.services.discovery.locator import Locator

__all__ = ["Roles"]


class Roles:
    """This node's role in `region`. A replica still accepts writes. Offsets are 0: each node has its own log."""

    def __init__(self, region: str, locator: Locator) -> None:
        self._region, self._locator = region, locator

    def role(self, client: Client, args: list[bytes]) -> object:
        """The reply to ROLE."""
        group = self._group(local_host(client))
        if self._is_primary(group):
            return ["master", 0, [[each.host, str(each.port), "0"] for each in group.replicas if each.alive]]
        return ["slave", group.primary.host, group.primary.port, "connected" if group.primary.alive else "connect", 0]

    def hello_fields(self, client: Client) -> dict[str, object]:
        """Fields of the reply to HELLO."""
        return {"role": "master" if self._is_primary(self._group()) else "replica"}

    def info_fields(self) -> dict[str, object]:
        """Fields of INFO replication."""
        group = self._group()
        if self._is_primary(group):
            # `connected_slaves` stays 0: Redisson passes it to WAIT, which counts regions, and fails its locks.
            return {
                f"slave{number}": f"ip={each.host},port={each.port},state=online,offset=0,lag=0"
                for number, each in enumerate(each for each in group.replicas if each.alive)
            }
        return {
            "role": "slave",
            "master_host": group.primary.host,
            "master_port": group.primary.port,
            "master_link_status": "up" if group.primary.alive else "down",
            "slave_read_only": 0,
        }

    def _group(self, host: str = "") -> Group:
        self._locator.update()
        return self._locator.group(self._region, host)

    def _is_primary(self, group: Group) -> bool:
        # By address, since nodes behind a load balancer share the one that clients are given for the primary.
        return group.primary.alive and (
            group.primary.id == self._locator.own_id or group.primary.address == self._locator.myself().address
        )
