"""The kind of Redis server that each port appears to be. Some clients choose their mode by probing it."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from everwrite.server.commands.resp.resp import Error
from everwrite.server.services.admin.server_commands import REFUSALS

if TYPE_CHECKING:
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers

__all__ = ["Ports"]

_NO_SENTINEL: Final = Error("ERR unknown command 'sentinel' on this port: redis_port_discovery is false")


class Ports:
    """Applies `sentinel_port`, `redis_cluster` and `redis_port_discovery` to a client."""

    def __init__(self, config: NodeConfig) -> None:
        self._shared, self._cluster = config.redis_port_discovery, config.redis_cluster

    def for_sentinels(self, handlers: Handlers) -> Handlers:
        """The handlers, restricted to the ports that answer SENTINEL."""
        return self._restrict(handlers, "sentinel", _NO_SENTINEL)

    def for_cluster_clients(self, handlers: Handlers) -> Handlers:
        """The handlers, restricted to the ports that answer CLUSTER."""
        return self._restrict(handlers, "cluster", REFUSALS["cluster"])

    def hello_fields(self, client: Client) -> dict[str, object]:
        """Fields of the reply to HELLO."""
        return {"mode": self._mode(client)}

    def info_fields(self, client: Client | None) -> dict[str, dict[str, object]]:
        """Fields of INFO by section; without a client, those of the Redis port."""
        mode = self._mode(client)
        return {"server": {"redis_mode": mode}, "cluster": {"cluster_enabled": int(mode == "cluster")}}

    def _mode(self, client: Client | None) -> str:
        if client is not None and (client.sentinel or client.clustered):
            return "sentinel" if client.sentinel else "cluster"
        return "cluster" if self._cluster and self._shared else "standalone"

    def _restrict(self, handlers: Handlers, mode: str, refusal: Error) -> Handlers:
        def run(handler: Callable[[Client, list[bytes]], object], client: Client, args: list[bytes]) -> object:
            return handler(client, args) if self._mode(client) == mode else refusal

        return handlers if self._shared else {name: partial(run, handler) for name, handler in handlers.items()}
