"""Names and addresses of nodes, as configuration, certificates and rings have them."""

import ipaddress
import re
from collections.abc import Mapping

from everwrite.util.host_port import is_ip, join_host_port, split_host_port

__all__ = [
    "ANY_HOST",
    "DUAL_STACK",
    "NAME_ALLOWED",
    "NAME_PATTERN",
    "is_host",
    "is_loopback",
    "normalize_address",
    "split_address",
]

# Names go into certificates, metric labels and folder names: the label of a host name fits them all.
NAME_PATTERN = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\Z"
NAME_ALLOWED = "1 to 63 of a-z, 0-9 and '-', with no '-' at either end"
# As the address of a listener: all IPv4 and all IPv6 addresses.
DUAL_STACK = "*"
ANY_HOST = ("0.0.0.0", "::", DUAL_STACK)
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST = re.compile(rf"(?=.{{1,253}}\Z){_LABEL}(\.{_LABEL})*")


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[IPv6]:port`. Raises `ValueError` that says what is wrong."""
    host, port = split_host_port(address)
    if not is_host(host):
        raise ValueError("must begin with a host name or an IP address")
    return host, port


def normalize_address(text: str, schemes: Mapping[str, int]) -> str:
    """Return `HOST:PORT` for an address, or for a URL that names nothing more. Raises ValueError.

    `schemes` maps the accepted URL schemes to their default ports. Rings and peers exchange only the plain form.
    """
    scheme, separator, rest = text.strip().rpartition("://")
    if separator:
        scheme = scheme.lower()
        if scheme not in schemes:
            raise ValueError(f"must be HOST:PORT or {next(iter(schemes))}://HOST:PORT")
        rest, _, path = rest.partition("/")
        if "@" in rest or path not in ("", "0" if scheme == "redis" else ""):
            raise ValueError("must have no user, password or path")
        rest = join_host_port(*split_host_port(rest, schemes[scheme]))
    split_address(rest)
    return rest


def is_loopback(host: str) -> bool:
    """Whether a listener on `host` can be reached from this machine only. Names but `localhost` count as not."""
    if host.lower() == "localhost":
        return True
    return is_ip(host) and ipaddress.ip_address(host).is_loopback


def is_host(host: str) -> bool:
    """Whether this is an IP address, or may be the name of a host."""
    return is_ip(host) or _HOST.fullmatch(host) is not None
