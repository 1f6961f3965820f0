"""Assembly of the administrative commands that need the node's region."""

from everwrite.crdt.database_keys import is_regional_id
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.global_settings import regional_prefixes
from everwrite.server.requests.connections.client import Client
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.admin.acl_commands import AclCommands
from everwrite.server.services.admin.first_users import FirstUsers
from everwrite.server.services.admin.info import RegionInfo

__all__ = ["assemble_admin"]


def assemble_admin(core: Core, redis: RedisServer, routing: Routing, regions: Regions, failover: Failover) -> None:
    """Register the ACL commands, EW.REGIONAL, and the sections `replication` and `nodes` of INFO."""

    async def run_at_leader(command: bytes) -> bytes:
        return await routing.remote.run_anywhere(command, Level.LOCAL_QUORUM, 2, redis.config.request_timeout_ms / 1000)

    def regional(client: Client, _args: list[bytes]) -> list[bytes]:
        settings = regions.configuration.document.settings
        return [b""] if is_regional_id(client.database) else [*regional_prefixes(settings)]

    redis.control.add({**AclCommands(redis.access, run_at_leader).handlers(), "ew.regional": regional})
    regions.erasures.agent.watchers.append(lambda _matches: redis.access.audit.forget_keys())
    FirstUsers(redis.access.directory, core.replicator, failover.loading)
    info = RegionInfo(redis, routing.ring, failover.health.places, lambda: routing.coordination.buckets)
    redis.control.info_fields["replication"].append(info.replication)
    redis.control.info_fields["nodes"].append(info.nodes)
