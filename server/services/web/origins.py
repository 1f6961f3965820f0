"""Refuses requests that a web page of another origin makes a browser send, directly or by DNS rebinding."""

import ipaddress
import socket
from collections.abc import Iterable, Mapping

from everwrite.server.common.settings.node_config import NodeConfig

__all__ = ["Origins", "host_names"]


def host_names(config: NodeConfig) -> list[str]:
    """The names that a node's settings give it."""
    return [*config.http_hosts, config.host, _name_of(config.client_address), _name_of(config.peer_address)]


class Origins:
    """The origin checks of one HTTP listener.

    Args:
        names: Host names under which clients reach it. IP addresses, names without a dot, `*.localhost` and the
            machine's name need not be listed: nobody else can point those at the node.
        loopback: Whether it listens on loopback only.
    """

    def __init__(self, names: Iterable[str], *, loopback: bool) -> None:
        self._names = {name.lower().rstrip(".") for name in (*names, socket.gethostname())}
        self._loopback = loopback
        self._own_host = ""  # the last one that was accepted

    def refusal(self, headers: Mapping[bytes, bytes], method: str, *, anonymous: bool, probe: bool) -> str | None:
        """Why a request is refused, or None. `headers` have lower-case names.

        `anonymous`: it would be served without credentials, which a page cannot get for a name of its own.
        `probe`: it asks for the node's health.
        """
        host = headers.get(b"host", b"").decode("latin-1").lower()
        if _is_cross_origin(headers, method, host):
            return "requests from pages of another origin are refused"
        if not anonymous or host == self._own_host:
            return None
        if self._is_own(host):
            self._own_host = host
            return None
        # Programs reach a node under any name when it is on a network, behind a proxy, or probed by a load balancer.
        expected = probe or not self._loopback or b"x-forwarded-for" in headers or b"forwarded" in headers
        if expected and not _is_browser(headers):
            return None
        return f"this node is not known as {host[:100]!r}: add the name to the setting http_hosts, or set a password"

    def _is_own(self, host: str) -> bool:
        name = _name_of(host)
        if "." not in name or name.endswith(".localhost") or name in self._names:
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def _name_of(host: str) -> str:
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0].rstrip(".")


def _is_cross_origin(headers: Mapping[bytes, bytes], method: str, host: str) -> bool:
    site = headers.get(b"sec-fetch-site")
    if site is not None:
        # Following a link shows the response to the user, not to the page.
        link = method == "GET" and headers.get(b"sec-fetch-dest") == b"document"
        return site not in (b"same-origin", b"none") and not link
    origin = headers.get(b"origin")
    return origin is not None and origin.decode("latin-1").lower().partition("://")[2] != host


def _is_browser(headers: Mapping[bytes, bytes]) -> bool:
    """A page can change Accept-Language but not remove it, and cannot set Sec-Fetch headers at all."""
    if b"sec-fetch-mode" in headers:
        return b"sec-fetch-site" in headers  # Node.js sends only the former
    return b"accept-language" in headers or headers.get(b"user-agent", b"").startswith(b"Mozilla/")
