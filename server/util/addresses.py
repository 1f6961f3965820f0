"""Names and addresses of nodes, as configuration, certificates and rings have them."""

from __future__ import annotations

import ipaddress
import re

__all__ = ["NAME_ALLOWED", "NAME_PATTERN", "is_host", "is_loopback", "split_address"]

# Names go into certificates, metric labels and folder names: the label of a host name fits them all.
NAME_PATTERN = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\Z"
NAME_ALLOWED = "1 to 63 of a-z, 0-9 and '-', with no '-' at either end"
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST = re.compile(rf"(?=.{{1,253}}\Z){_LABEL}(\.{_LABEL})*")
# `ipaddress` takes any text for the zone of an IPv6 address, line ends included.
_IP_ZONE = re.compile(r"[A-Za-z0-9_.-]{1,32}")


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[IPv6]:port`. Raises `ValueError` that says what is wrong."""
    host, colon, port = address.rpartition(":")
    if not colon or not host:
        raise ValueError("must be HOST:PORT, or [IPv6]:PORT")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        if not _is_ip(host):
            raise ValueError("has no IPv6 address between the brackets")
    elif ":" in host:
        raise ValueError("must have its IPv6 address in brackets, [ADDRESS]:PORT")
    if not is_host(host):
        raise ValueError("must begin with a host name or an IP address")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise ValueError("must end in a port from 1 to 65535")
    return host, int(port)


def is_loopback(host: str) -> bool:
    """Whether a listener on `host` can be reached from this machine only. Names but `localhost` count as not."""
    if host.lower() == "localhost":
        return True
    return _is_ip(host) and ipaddress.ip_address(host).is_loopback


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    _, percent, zone = host.partition("%")
    return not percent or _IP_ZONE.fullmatch(zone) is not None


def is_host(host: str) -> bool:
    """Whether this is an IP address, or may be the name of a host."""
    return _is_ip(host) or _HOST.fullmatch(host) is not None
