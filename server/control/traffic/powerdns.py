"""The same answers for PowerDNS: what its remote backend asks at a unix socket, a line of JSON each.

https://doc.powerdns.com/authoritative/backends/remote.html describes the protocol.
"""

import ipaddress
import json
import logging
import socket
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from random import Random
from typing import Any, Final

import trio

from everwrite.server.common.dns.message import Network
from everwrite.server.common.dns.zone import ADDRESSES, Zone
from everwrite.server.common.process.ports import trio_listeners
from everwrite.server.common.util import accepting

__all__ = ["SOCKET_MODE", "RemoteBackend", "serve_unix"]

logger = logging.getLogger("everwrite.dns")

KINDS: Final = ("SOA", "NS", "A", "AAAA", "TXT")
# All backends of a PowerDNS server share one space of zone ids, and the bind and SQL backends count up from 1.
ZONE_ID_MIN: Final = 1 << 30
LINE_BYTES_MAX: Final = 65536
# PowerDNS runs as its own user, and the answers are public.
SOCKET_MODE: Final = 0o666


class RemoteBackend:
    """Answers the questions of PowerDNS's remote backend from a zone. Sans-I/O: a line in, a line out."""

    def __init__(self, zone: Zone, random: Random | None = None) -> None:
        self.zone = zone
        self._id = ZONE_ID_MIN + zlib.crc32(zone.wire) % ZONE_ID_MIN
        self._random = random or Random()
        self._methods: dict[str, Callable[[Mapping[str, Any]], Any]] = {
            "initialize": lambda _parameters: True,
            "lookup": self._lookup,
            "list": self._list,
            "getDomainInfo": self._domain,
            "getAllDomains": lambda _parameters: [self._about()],
            "getDomainMetadata": lambda _parameters: [],
            "getAllDomainMetadata": lambda _parameters: {},
        }

    def answer(self, line: bytes) -> bytes:
        """The answer to a request; what isn't known or understood is false, and the log says so."""
        try:
            request = json.loads(line)
            method, parameters = request["method"], request.get("parameters", {})
            found = self._methods[method](parameters) if method in self._methods else False
        except Exception as error:
            # Whatever somebody has sent, and whatever is wrong here: others are to get their answers all the same.
            return _encode({"result": False, "log": [f"everwrite doesn't understand the request: {error!r}"]})
        return _encode({"result": found})

    def _lookup(self, parameters: Mapping[str, Any]) -> list[dict[str, Any]]:
        name, kind = parameters["qname"], parameters["qtype"]
        (network, offset), label = _network(parameters), self.zone.label(name)
        # PowerDNS also asks here when a zone of another backend, such as the parent, lacks a name.
        if label is None or parameters.get("zone-id", -1) not in (-1, self._id):
            return []
        if self.zone.hosts.get(label) == () and kind == "ANY":
            # An empty non-terminal: without this record PowerDNS answers NXDOMAIN.
            return [self._record(label, "ENT", "")]
        chosen = {} if label else self.zone.choose(network, self._random)
        scope = offset + self.zone.scope(network) if offset is not None and not label else 0
        return self._records(label, KINDS if kind == "ANY" else (kind,), chosen, scope)

    def _records(
        self, label: str, kinds: Iterable[str], chosen: Mapping[int, str], scope: int = 0
    ) -> list[dict[str, Any]]:
        return [
            self._record(label, kind, data.text) | ({"scopeMask": scope} if kind in ADDRESSES else {})
            for kind in kinds
            for data in self.zone.find(label, kind, chosen) or ()
        ]

    def _record(self, label: str, kind: str, content: str) -> dict[str, Any]:
        name, ttl = f"{label}.{self.zone.name}." if label else f"{self.zone.name}.", self.zone.ttl
        return {"qname": name, "qtype": kind, "content": content, "ttl": ttl, "auth": True, "domain_id": self._id}

    def _list(self, parameters: Mapping[str, Any]) -> list[dict[str, Any]] | bool:
        """All that there is: a copy of the zone can't choose, so that its own name has all regions that get clients."""
        zone = self.zone
        if zone.label(parameters["zonename"]) != "":
            return False
        found = self._records("", ("SOA", "NS", "TXT"), {})
        for kind, version in ADDRESSES.items():
            for region in zone.serving(version):
                found += self._records("", [kind], {version: region})
        for label in (*zone.regions, *zone.hosts):
            found += self._records(label, KINDS, {})
        return found

    def _domain(self, parameters: Mapping[str, Any]) -> dict[str, Any] | bool:
        return self._about() if self.zone.label(parameters["name"]) == "" else False

    def _about(self) -> dict[str, Any]:
        return {"id": self._id, "zone": f"{self.zone.name}.", "kind": "native", "serial": self.zone.serial}


def _encode(answer: dict[str, Any]) -> bytes:
    return json.dumps(answer, separators=(",", ":")).encode() + b"\n"


def _network(parameters: Mapping[str, Any]) -> tuple[Network, int | None]:
    """The client's subnet, or else the resolver's address, and the number of bits to add to its ECS scope.

    That is 96 for an IPv4-mapped subnet, and None if the client opts out of ECS (RFC 7871, 7.1.2).
    """
    told = parameters.get("real-remote") or parameters.get("remote", "0.0.0.0/0")
    offset = None if told.endswith("/0") else 0
    if offset is None:
        told = parameters.get("remote", told)
    address, _, prefix = told.partition("/")
    # An address of this machine's network may have the interface's name.
    address = address.partition("%")[0]
    network = ipaddress.ip_network(f"{address}/{prefix}" if prefix else address, strict=False)
    mapped = isinstance(network, ipaddress.IPv6Network) and network.network_address.ipv4_mapped
    if mapped and network.prefixlen >= 96:
        network = ipaddress.ip_network((mapped, network.prefixlen - 96))
        offset = None if offset is None else 96
    return network, offset


async def serve_unix(listener: socket.socket, answer: Callable[[bytes], bytes]) -> None:
    """Answer line by line, on as many connections as PowerDNS has threads, until cancelled."""

    async def serve(stream: trio.SocketStream) -> None:
        held = bytearray()
        with suppress(trio.BrokenResourceError, OSError):
            while piece := await stream.receive_some(65536):
                held += piece
                while (end := held.find(b"\n")) >= 0:
                    line = bytes(held[:end])
                    del held[: end + 1]
                    await stream.send_all(answer(line))
                if len(held) > LINE_BYTES_MAX:
                    logger.warning("an unterminated request on the PowerDNS socket [event=query_failed]")
                    return

    await accepting.serve(serve, trio_listeners([listener]))
