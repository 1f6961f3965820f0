"""The name server that a node is, if it is told to be one: it answers as `everwrite dns` does, by its own view."""

import trio

from everwrite.server.common.dns.setup import default_server_addresses, zone_of
from everwrite.server.common.settings.global_settings import Settings, nested
from everwrite.server.common.settings.node_config import Dns
from everwrite.server.common.util.fair_shares import OnOveruse
from everwrite.server.control.config_sync.config_agent import ConfigAgent
from everwrite.server.control.region_health.health_agent import HealthAgent
from everwrite.server.control.traffic.geoip import GeoFile
from everwrite.server.control.traffic.health import Hearing, RegionStates, view_of
from everwrite.server.control.traffic.nameserver import NameServer
from everwrite.server.control.traffic.weights import Weights, weights_in

__all__ = ["NodeNames"]


class NodeNames:
    """Answers for the zone of `config`, by what `health` says of the regions and `configuration` of their weights.

    Raises ConfigError, PortInUseError, StorageError.
    """

    def __init__(self, config: Dns, health: HealthAgent, configuration: ConfigAgent, on_overuse: OnOveruse) -> None:
        zone = zone_of(**config.zone_arguments())
        default_server_addresses(zone, config.host)
        self._geoip = GeoFile(zone, config.geoip, strict=False) if config.geoip is not None else None
        self._health = health
        self._weights = Weights(zone)
        configuration.followers.append(self._weigh)
        self._weigh(configuration.document.settings)
        self._server = NameServer(zone, on_overuse=on_overuse)
        self._hearing = Hearing(zone, [self._view], health.round_trip)
        self.port = self._server.listen(config.host, config.port)
        self.close = self._server.close

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._hearing.run)
            nursery.start_soon(self._server.run)
            if self._geoip is not None:
                nursery.start_soon(self._geoip.run)

    def _weigh(self, settings: Settings) -> None:
        self._weights.go_by(weights_in(nested(settings)))

    async def _view(self) -> RegionStates:
        return view_of(self._health.status())
