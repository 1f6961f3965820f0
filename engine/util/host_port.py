"""The syntax of network addresses, shared by the client, the command line and the server."""

import ipaddress
import re

__all__ = ["is_ip", "join_host_port", "split_host_port"]

# `ipaddress` accepts any text as the zone of an IPv6 address, line ends included.
_IP_ZONE = re.compile(r"[A-Za-z0-9_.-]{1,32}")


def split_host_port(text: str, default_port: int | None = None, *, port_min: int = 1) -> tuple[str, int]:
    """Split `host:port` or `[IPv6]:port`. The port is optional if there is a `default_port`. Raises ValueError.

    >>> from everwrite.util.host_port import split_host_port
    >>> split_host_port("db1:7401"), split_host_port("[::1]", 7379)
    (('db1', 7401), ('::1', 7379))
    """
    if default_port is not None and (":" not in text or text.endswith(("]", ":"))):
        text = f"{text.removesuffix(':')}:{default_port}"
    host, colon, port = text.rpartition(":")
    if not colon or not host:
        raise ValueError("must be HOST:PORT, or [IPv6]:PORT")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        if not is_ip(host):
            raise ValueError("has no IPv6 address between the brackets")
    elif ":" in host:
        raise ValueError("must have its IPv6 address in brackets, [ADDRESS]:PORT")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and port_min <= int(port) <= 65535):
        raise ValueError(f"must end in a port from {port_min} to 65535")
    return host, int(port)


def join_host_port(host: str, port: int) -> str:
    """The inverse of `split_host_port`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip(host: str) -> bool:
    """Whether `host` is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    _, percent, zone = host.partition("%")
    return not percent or _IP_ZONE.fullmatch(zone) is not None
