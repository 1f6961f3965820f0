"""A zone from the words that describe it, on the command line and in a node's configuration."""

import ipaddress
import logging
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from everwrite.server.common.dns.geography import RULE, Map, Place, place_of
from everwrite.server.common.dns.message import Address, Network
from everwrite.server.common.dns.zone import Region, Zone

__all__ = ["ZoneError", "default_server_addresses", "zone_of"]

logger = logging.getLogger("everwrite.dns")

_NAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)


class ZoneError(ValueError):
    """What is wrong with the description of a zone; `part` names the argument of `zone_of` that is to blame."""

    def __init__(self, part: str, text: str) -> None:
        super().__init__(text)
        self.part = part


def zone_of(
    zone: str,
    regions: Sequence[str],
    *,
    near: Sequence[str] = (),
    weights: Sequence[str] = (),
    servers: Sequence[str] = (),
    ttl: int = 1,
    places: Sequence[str] = (),
    geoip: Path | None = None,
    by_latency: bool = False,
) -> Zone:
    """The zone of this name. Raises ZoneError.

    `regions`: REGION=ADDRESS[,ADDRESS] each; `near`: NETWORK=REGION[,REGION], where instead of a network there
    may be country:DE or continent:EU; `weights`: REGION=NUMBER; `servers`: NAME, or NAME=ADDRESS[,ADDRESS]
    for a name server inside the zone; `places`: REGION=LATITUDE,LONGITUDE; `geoip`: the file that says where clients
    are, which isn't read here; `by_latency`: see `Zone`.
    """
    named = [text.partition("=")[0] for text in regions]
    server_names = tuple(dict.fromkeys(text.partition("=")[0] for text in servers))
    for part, names in (("zone", [zone]), ("servers", server_names), ("regions", named)):
        for each in names:
            if len(each) > 200 or not _NAME.fullmatch(each):
                raise ZoneError(part, f"{each!r} is no name of a host")
    if dotted := [name for name in named if "." in name]:
        raise ZoneError("regions", f"{dotted[0]!r} has a dot, and there are no names below those of regions")
    known: dict[str, Region] = {}
    for region, text in _pairs(regions, "regions"):
        try:
            known[region.lower()] = Region(tuple(ipaddress.ip_address(each) for each in text.split(",")))
        except ValueError as error:
            raise ZoneError("regions", str(error)) from None
    if not known:
        raise ZoneError("regions", "at least one is required, as REGION=ADDRESS")
    for region, text in _pairs(weights, "weights"):
        try:
            weight = float(text)
        except ValueError:
            weight = -1.0
        if not 0 <= weight < float("inf"):
            raise ZoneError("weights", f"{text!r} is no share")
        known[_known(region, known, "weights")].weight = weight
    nearest: dict[Network, list[str]] = {}
    rules: dict[str, list[str]] = {}
    for text, given in _pairs(near, "near"):
        listed = [_known(each, known, "near") for each in given.split(",")]
        if RULE.fullmatch(text):
            rules[text] = listed
            continue
        try:
            nearest[ipaddress.ip_network(text)] = listed
        except ValueError as error:
            raise ZoneError("near", f"{error}, nor is it like country:DE or continent:EU") from None
    told = Map(_places(places, known), rules)
    if told and geoip is None:
        part = "places" if told.regions else "near"
        raise ZoneError(part, "client locations need a GeoIP database (geoip)")
    if geoip is not None and not told:
        raise ZoneError("geoip", "it needs the coordinates of the regions, such as eu-west=53.3,-6.3")
    made = Zone(zone.strip("."), known, nearest, server_names, ttl, map=told, by_latency=by_latency)
    made.hosts = _hosts(made, servers)
    return made


def default_server_addresses(zone: Zone, host: str | None) -> None:
    """Warn about name servers inside the zone that have no address, and give them the listening address `host`.

    They stay without one if `host` is None, a name or a wildcard. Call this before the zone is served.
    """
    try:
        own = [address for address in [ipaddress.ip_address(host or "")] if not address.is_unspecified]
    except ValueError:
        own = []
    for server in zone.servers:
        label = zone.label(server)
        if label is not None and zone.hosts.get(label) == ():
            zone.hosts = {**zone.hosts, label: tuple(own)}
            logger.warning(
                "name server %s is inside the zone and %s: configure it as %s=ADDRESS [event=name_server_address]",
                server, f"resolves to the listening address {host}" if own else "has no address", server,
            )  # fmt: skip


def _hosts(zone: Zone, servers: Sequence[str]) -> dict[str, tuple[Address, ...]]:
    """The names that name servers add to the zone, with their addresses."""
    hosts: dict[str, tuple[Address, ...]] = {}
    for text in servers:
        name, sign, given = text.partition("=")
        label = zone.label(name)
        if sign and label is None:
            raise ZoneError(
                "servers", f"{name} is outside the zone {zone.name}, so its address belongs in its own zone"
            )
        if sign and (not label or label in zone.regions):
            raise ZoneError("servers", f"{name} already has the addresses of a region: choose another name")
        try:
            addresses = [ipaddress.ip_address(each) for each in given.split(",")] if sign else []
        except ValueError as error:
            raise ZoneError("servers", str(error)) from None
        # Its parents exist too, without records: NXDOMAIN would deny every name below them (RFC 8020).
        while label and label not in zone.regions:
            hosts[label] = tuple(dict.fromkeys([*hosts.get(label, ()), *addresses]))
            label, addresses = label.partition(".")[2], []
    return hosts


def _places(given: Sequence[str], regions: dict[str, Region]) -> dict[str, Place]:
    """Where the regions are: all of them, or none."""
    places = {}
    for region, text in _pairs(given, "places"):
        try:
            places[_known(region, regions, "places")] = place_of(text)
        except ZoneError:
            raise
        except ValueError as error:
            raise ZoneError("places", str(error)) from None
    if places and (lacking := regions.keys() - places.keys()):
        raise ZoneError("places", f"that of {', '.join(sorted(lacking))} is missing")
    return places


def _pairs(given: Iterable[str], part: str) -> Iterable[tuple[str, str]]:
    for text in given:
        name, sign, value = text.partition("=")
        if not (name and sign and value):
            raise ZoneError(part, f"{text!r} must be like {'NETWORK=REGION' if part == 'near' else 'REGION=VALUE'}")
        yield name, value


def _known(name: str, regions: dict[str, Region], part: str) -> str:
    if name.lower() not in regions:
        raise ZoneError(part, f"{name!r} isn't among the regions: {', '.join(regions)}")
    return name.lower()
