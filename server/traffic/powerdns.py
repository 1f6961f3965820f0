"""The same answers for PowerDNS: what its remote backend asks at a unix socket, a line of JSON each.

https://doc.powerdns.com/authoritative/backends/remote.html describes the protocol.
"""

from __future__ import annotations

import errno
import ipaddress
import json
import logging
import socket
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final

import trio

from everwrite.errors import PortInUseError, StorageError
from everwrite.server.dns.message import Network
from everwrite.server.dns.zone import ADDRESSES, Zone

__all__ = ["RemoteBackend", "listen_unix", "serve_unix"]

logger = logging.getLogger("everwrite.dns")

KINDS: Final = ("SOA", "NS", "A", "AAAA", "TXT")
# PowerDNS knows the zone by this number.
ZONE_ID: Final = 1
LINE_BYTES_MAX: Final = 65536


class RemoteBackend:
    """Answers the questions of PowerDNS's remote backend from a zone. Sans-I/O: a line in, a line out."""

    def __init__(self, zone: Zone, random: Random | None = None) -> None:
        self.zone = zone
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
        (network, told), label = _network(parameters), self.zone.label(name)
        if label is None:
            return []
        chosen = {} if label else self.zone.choose(network, self._random)
        scope = self.zone.scope(network) if told and not label else 0
        return self._records(label, KINDS if kind == "ANY" else (kind,), chosen, scope)

    def _records(
        self, label: str, kinds: Iterable[str], chosen: Mapping[int, str], scope: int = 0
    ) -> list[dict[str, Any]]:
        name = f"{label}.{self.zone.name}." if label else f"{self.zone.name}."
        return [
            {"qname": name, "qtype": kind, "content": data.text, "ttl": self.zone.ttl, "auth": True}
            | ({"scopeMask": scope} if kind in ADDRESSES else {})
            for kind in kinds
            for data in self.zone.find(label, kind, chosen) or ()
        ]

    def _list(self, parameters: Mapping[str, Any]) -> list[dict[str, Any]] | bool:
        """All that there is: a copy of the zone can't choose, so that its own name has all regions that get clients."""
        zone = self.zone
        if zone.label(parameters["zonename"]) != "":
            return False
        found = self._records("", ("SOA", "NS", "TXT"), {})
        for kind, version in ADDRESSES.items():
            for region in zone.serving(version):
                found += self._records("", [kind], {version: region})
        for region in zone.regions:
            found += self._records(region, KINDS, {})
        return found

    def _domain(self, parameters: Mapping[str, Any]) -> dict[str, Any] | bool:
        return self._about() if self.zone.label(parameters["name"]) == "" else False

    def _about(self) -> dict[str, Any]:
        return {"id": ZONE_ID, "zone": f"{self.zone.name}.", "kind": "native", "serial": self.zone.serial}


def _encode(answer: dict[str, Any]) -> bytes:
    return json.dumps(answer, separators=(",", ":")).encode() + b"\n"


def _network(parameters: Mapping[str, Any]) -> tuple[Network, bool]:
    """Whose the question is: of the subnet that a resolver names, or else of the resolver. False with one whose client
    doesn't want to be known: what it is told is kept for all of its clients (RFC 7871, 7.1.2)."""
    told = parameters.get("real-remote") or parameters.get("remote", "0.0.0.0/0")
    known = not told.endswith("/0")
    if not known:
        told = parameters.get("remote", told)
    address, _, prefix = told.partition("/")
    # An address of this machine's network may have the interface's name.
    address = address.partition("%")[0]
    network = ipaddress.ip_network(f"{address}/{prefix}" if prefix else address, strict=False)
    mapped = isinstance(network, ipaddress.IPv6Network) and network.network_address.ipv4_mapped
    if mapped and network.prefixlen >= 96:
        network = ipaddress.ip_network((mapped, network.prefixlen - 96))
    return network, known


def listen_unix(path: Path) -> trio.SocketListener:
    """Listen on a unix socket, in the place of one that nobody listens on any more.

    Raises PortInUseError, StorageError.
    """
    listener = socket.socket(socket.AF_UNIX)
    try:
        if path.exists() and stat.S_ISSOCK(path.stat().st_mode):
            with socket.socket(socket.AF_UNIX) as probe, suppress(ConnectionRefusedError):
                probe.connect(str(path))
                raise PortInUseError(f"something listens on {path} already: choose another path")
            path.unlink()
        listener.bind(str(path))
        # PowerDNS runs as a user of its own, and hears nothing here but what it tells everybody.
        path.chmod(0o666)
        listener.listen(128)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        what = "there is a file already" if error.errno == errno.EADDRINUSE else error.strerror or str(error)
        raise StorageError(f"can't listen on {path}: {what}") from error
    except PortInUseError:
        listener.close()
        raise
    return trio.SocketListener(trio.socket.from_stdlib_socket(listener))


async def serve_unix(listener: trio.SocketListener, answer: Callable[[bytes], bytes]) -> None:
    """Answer line by line, on as many connections as PowerDNS has threads, until cancelled."""

    async def serve(stream: trio.SocketStream) -> None:
        held = bytearray()
        try:
            async with stream:
                while piece := await stream.receive_some(65536):
                    held += piece
                    while (end := held.find(b"\n")) >= 0:
                        line = bytes(held[:end])
                        del held[: end + 1]
                        await stream.send_all(answer(line))
                    if len(held) > LINE_BYTES_MAX:
                        logger.warning("a line without an end at the socket for PowerDNS [event=query_failed]")
                        return
        except (trio.BrokenResourceError, OSError):
            return

    path = listener.socket.getsockname()
    try:
        await trio.serve_listeners(serve, [listener])
    finally:
        _remove(path)


def _remove(path: str) -> None:
    Path(path).unlink(missing_ok=True)
