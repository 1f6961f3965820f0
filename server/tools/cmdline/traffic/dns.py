"""`everwrite dns`: a name server that sends clients to regions that are there."""

import signal
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.cmdline.support.logs import log_to_stderr
from everwrite.server.tools.cmdline.support.node_api import NodeAddress, endpoint_of
from everwrite.server.tools.cmdline.support.options import Seconds

if TYPE_CHECKING:
    from everwrite.server.common.dns.zone import Zone
    from everwrite.server.control.traffic.geoip import GeoFile
    from everwrite.server.control.traffic.health import Source
    from everwrite.server.control.traffic.weights import Weights

__all__ = ["dns"]

# What is to blame for a part of the zone that is wrong.
_OPTIONS: Final = {
    "zone": "--zone", "regions": "--region", "near": "--near", "weights": "--weight", "servers": "--name-server",
    "places": "--place", "geoip": "--geoip",
}  # fmt: skip


@click.command()
@click.option("--zone", required=True, help="Host name for clients, such as db.shop.example.")
@click.option(
    "--region", "regions", multiple=True, required=True, metavar="REGION=ADDRESS[,ADDRESS]",
    help="A region's IPv4 or IPv6 address for clients. Repeatable.",
)  # fmt: skip
@click.option(
    "--node", "nodes", type=NodeAddress(), multiple=True, default=["127.0.0.1:7380"], show_default=True,
    metavar="HOST:PORT",
    help="HTTP address or URL of a node to poll for health; give at least one per region.",
)  # fmt: skip
@login_options
@click.option(
    "--near", "near", multiple=True, metavar="NETWORK=REGION[,REGION]",
    help="Preferred regions of a client network, such as 203.0.113.0/24=eu-west,us-east, or, with --geoip, "
    "of a country or continent, such as country:DE=eu-west.",
)  # fmt: skip
@click.option(
    "--geoip", type=click.Path(path_type=Path), metavar="FILE",
    help="A MaxMind database that locates clients, to send them to the nearest region.",
)  # fmt: skip
@click.option(
    "--place", "places", multiple=True, metavar="REGION=LATITUDE,LONGITUDE",
    help="A region's latitude and longitude for --geoip, such as eu-west=53.3,-6.3.",
)  # fmt: skip
@click.option(
    "--by-latency", is_flag=True,
    help="Send clients of unknown location to the region with the lowest latency from this server.",
)  # fmt: skip
@click.option("--weight", "weights", multiple=True, metavar="REGION=NUMBER", help="A region's share of clients.")
@click.option(
    "--name-server", "servers", multiple=True, metavar="NAME[=ADDRESS,...]",
    help="A name server of the zone, for NS and SOA; with its addresses if the name is inside the zone.",
)  # fmt: skip
@click.option("--ttl", type=Seconds(0, 86400), default=1, show_default=True, help="TTL of answers, in seconds.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option("--port", type=click.IntRange(0, 65535), default=5353, show_default=True, help="Port, for UDP and TCP.")
@click.option(
    "--powerdns", "socket", type=click.Path(path_type=Path), metavar="PATH",
    help="Serve PowerDNS's remote backend on this Unix socket instead.",
)  # fmt: skip
def dns(nodes: tuple[str, ...], geoip: Path | None, host: str, port: int, socket: Path | None, **zone: Any) -> None:
    """Run a DNS server with regional failover.

    The zone's name resolves to the nearest regions that are not down. REGION.ZONE resolves to one region, whatever its
    health. TXT records report the health of the regions.
    """
    import trio

    from everwrite.server.common.dns.setup import ZoneError, default_server_addresses, zone_of
    from everwrite.server.control.traffic.geoip import GeoFile
    from everwrite.server.control.traffic.health import told_by
    from everwrite.server.control.traffic.weights import Weights

    try:
        served = zone_of(geoip=geoip, **zone)
    except ZoneError as error:
        raise click.BadParameter(str(error), param_hint=_OPTIONS[error.part]) from None
    endpoints = [endpoint_of(node) for node in nodes]
    sources = [told_by(node) for node in endpoints]

    log_to_stderr()
    default_server_addresses(served, host if socket is None else None)
    # The sockets are trio's, and so are made within its run.
    weighed = Weights(served, endpoints)
    located = None if geoip is None else GeoFile(served, geoip)
    trio.run(_serve, served, sources, weighed, located, (host, port) if socket is None else socket)


async def _serve(
    zone: Zone, sources: list[Source], weights: Weights, geoip: GeoFile | None, place: tuple[str, int] | Path
) -> None:
    """Until a signal."""
    import trio

    from everwrite.server.common.process.ports import listen_unix
    from everwrite.server.control.traffic.health import Hearing
    from everwrite.server.control.traffic.nameserver import NameServer
    from everwrite.server.control.traffic.powerdns import SOCKET_MODE, RemoteBackend, serve_unix

    run: Callable[[], Awaitable[None]]
    with ExitStack() as opened, trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        if isinstance(place, Path):
            listener = opened.enter_context(listen_unix(place, "--powerdns", SOCKET_MODE))
            run = partial(serve_unix, listener, RemoteBackend(zone).answer)
            where = f"{place}, for PowerDNS"
        else:
            server = NameServer(zone, alone=True)
            where = f"{place[0]}, port {server.listen(*place)}, UDP and TCP"
            run = server.run
        click.echo(f"answering for {zone.name} on {where}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Hearing(zone, sources).run)
            nursery.start_soon(weights.run)
            if geoip is not None:
                nursery.start_soon(geoip.run)
            nursery.start_soon(run)
            async for _ in signals:
                nursery.cancel_scope.cancel()
