"""`everwrite config haproxy`: a configuration with which HAProxy divides clients among the nodes of a region."""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from everwrite.errors import EverwriteError, ServerError
from everwrite.server.common.util.addresses import is_host, is_loopback, split_address
from everwrite.server.tools.cmdline.support.login import Login, current_login
from everwrite.server.tools.cmdline.support.node_api import call_node, local_node_option, tls_prefix
from everwrite.util.host_port import is_ip, join_host_port

__all__ = [
    "Server",
    "find_servers",
    "haproxy",
    "haproxy_config",
]

# HAProxy's weights are whole numbers up to 256, and a node may ask for a hundredth of its own.
WEIGHT_MAX: Final = 200
# Of the connections that a node takes; the rest is for its operator.
CONNECTIONS_PART: Final = 0.9

HOSTS_FILE: Final = Path("/etc/hosts")

Place = tuple[str, int]

_HEAD: Final = """\
# The nodes of region {region}, as `everwrite config haproxy` found them in ring {epoch}.
# Regenerate it and reload HAProxy after adding or removing nodes. HAProxy checks their health itself.

global
    log stderr format short daemon
    # If HAProxy starts as root, set these to drop privileges:
    # user haproxy
    # group haproxy

defaults
    log global
    # Log errors only.
    option dontlog-normal
    # Retry only failed connection attempts, on another node, so that no write is sent twice.
    retries 3
    option redispatch 1
    timeout connect 2s
    timeout queue 5s
    timeout check 2s
    timeout client-fin 30s
    default-server inter 1s fall 2 rise 1 agent-inter 1s init-addr last,libc,none
"""

_RESOLVERS: Final = """
resolvers dns
    parse-resolv-conf
    # While the name servers fail, the last addresses stay in use.
    hold timeout 7d
    hold refused 7d
    hold other 7d
"""

_FRONTEND: Final = """
frontend {name}
    mode {mode}
    bind {bind}
{settings}
    # If no node reports itself healthy, use any node that accepts clients.
    use_backend {name}-any if {{ nbsrv({name}-fit) eq 0 }}
    default_backend {name}-fit
"""

# Connections of Redis clients are kept for long, and may be silent for hours: the system finds out which have ended.
_REDIS_CLIENTS: Final = """\
    option tcplog
    option clitcpka
    timeout client 24h"""
_REDIS_SERVERS: Final = """\
    option srvtcpka
    timeout server 24h
    balance leastconn"""
# Below the time after which a node closes an idle connection, so that no request meets its end.
_HTTP_CLIENTS: Final = """\
    option httplog
    timeout http-request 10s
    timeout http-keep-alive 60s
    timeout client 60s"""
_HTTP_SERVERS: Final = """\
    retry-on conn-failure
    timeout server 120s
    balance leastconn"""
# TLS passes through, so HAProxy needs no private key and nodes see their clients' certificates.
_HTTPS_CLIENTS: Final = """\
    option tcplog
    timeout client 120s"""
_HTTPS_SERVERS: Final = """\
    timeout server 120s
    balance leastconn"""
_READY: Final = """\
    # A node that is stopping answers 404: it gets no new clients, and is not marked down.
    option httpchk GET /readyz?draining=404
    http-check disable-on-404
    http-check expect rstring '"ready": ?true.*"recovering": ?false'"""


class Server(NamedTuple):
    """A node as HAProxy is to know it: where it takes clients, and where it says how it is (None: nowhere)."""

    name: str
    weight: float
    redis: Place
    http: Place
    agent_check: Place | None = None


def haproxy_config(
    region: str,
    epoch: int,
    servers: Sequence[Server],
    *,
    resp: Place,
    http: Place,
    tls: Login | None = None,
    resolved: Collection[str] = (),
) -> str:
    """The whole file; `resp` and `http` are where HAProxy listens. `tls` has the authority of nodes that use TLS.

    HAProxy keeps looking up the host names in `resolved`, and all others only when it starts.
    """
    from everwrite.server.services.web.transport.limits import Limits

    connections = f" maxconn {int(Limits().connections_max * CONNECTIONS_PART)}"
    heaviest = max(server.weight for server in servers)
    text = _HEAD.format(region=region, epoch=epoch) + (_RESOLVERS if resolved else "")
    check_tls = "" if tls is None else _check_tls(tls)
    for name, mode, bind, clients, settings in (
        ("everwrite-redis", "tcp", resp, _REDIS_CLIENTS, _REDIS_SERVERS),
        ("everwrite-http", "http", http, _HTTP_CLIENTS, _HTTP_SERVERS)
        if tls is None
        else ("everwrite-http", "tcp", http, _HTTPS_CLIENTS, _HTTPS_SERVERS),
    ):
        redis = name == "everwrite-redis"
        fit, fallback = list[str](), list[str]()
        for server in servers:
            place = server.redis if redis else server.http
            line = f"    server {server.name} {join_host_port(*place)}" + ("" if redis else connections)
            if place[0] in resolved:
                line += " resolvers dns resolve-prefer ipv4 resolve-opts allow-dup-ip"
            fallback.append(f"{line} check")
            weight = max(1, round(WEIGHT_MAX * server.weight / heaviest))
            line += f" weight {weight} check port {server.http[1]}{check_tls}"
            # Redis clients would stay on a failed node for good. HTTP is balanced per request, so nothing is cut.
            if redis:
                line += " on-marked-down shutdown-sessions"
            if server.agent_check is not None:
                host, port = server.agent_check
                # HAProxy asks the server's own address by itself, and refuses a file with a name here that is gone.
                elsewhere = f" agent-addr {host}" if host != place[0] else ""
                line += f" agent-check{elsewhere} agent-port {port}"
            fit.append(line)
        text += _FRONTEND.format(name=name, mode=mode, bind=join_host_port(*bind), settings=clients)
        text += "\n".join(["", f"backend {name}-fit", f"    mode {mode}", settings, _READY, *fit, ""])
        text += "\n".join(["", f"backend {name}-any", f"    mode {mode}", settings, *fallback, ""])
    return text


def _names_in_dns(hosts: Iterable[str]) -> set[str]:
    """The hosts that HAProxy's own resolver can look up. It knows neither /etc/hosts nor search domains."""
    local = set[str]()
    with suppress(OSError):
        for line in HOSTS_FILE.read_text(errors="replace").lower().splitlines():
            local.update(line.partition("#")[0].split())
    return {host for host in hosts if "." in host and not is_ip(host) and host.lower() not in local}


def _check_tls(login: Login) -> str:
    """The server options for health checks over TLS. /readyz needs no client certificate."""
    authority = str(login.tls_ca.absolute()) if login.tls_ca else "@system-ca"
    if not authority.isprintable():
        raise click.UsageError("--tls-ca: HAProxy's configuration cannot hold a path with control characters")
    return f" check-ssl verify required ca-file {shlex.quote(authority)}"


@click.command()
@local_node_option
@click.option("--resp", type=click.IntRange(1, 65535), default=6379, show_default=True, help="Port for Redis clients.")
@click.option("--http", type=click.IntRange(1, 65535), default=8080, show_default=True, help="Port for HTTP.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address for HAProxy to listen on.")
@click.option("--no-resolve", is_flag=True, help="Look up the nodes' names only when HAProxy starts.")
def haproxy(address: str, resp: int, http: int, host: str, no_resolve: bool) -> None:
    """Print an HAProxy configuration for a region.

    It balances clients over the nodes in the ring of --node. Passwords and TLS pass through HAProxy to the nodes. Its
    health checks need no password, and verify the nodes against --tls-ca.
    """
    if not is_host(host):
        raise click.BadParameter(f"{host!r} must be a host name or an IP address", param_hint="--host")
    if resp == http:
        raise click.UsageError(f"--resp and --http are both {resp}: each needs a port of its own")
    ring, servers, lacking = find_servers(address)
    for server in servers:
        peers = next(node["address"] for node in ring["nodes"] if node["name"] == server.name)
        if is_loopback(server.redis[0]) and peers and not is_loopback(split_address(peers)[0]):
            click.echo(f"{server.name} listens on loopback only: set its `host`", err=True)
    tls = current_login() if tls_prefix(address) else None
    resolved = _names_in_dns([] if no_resolve else [place[0] for each in servers for place in (each.redis, each.http)])
    text = haproxy_config(
        ring["region"], ring["epoch"], servers, resp=(host, resp), http=(host, http), tls=tls, resolved=resolved
    )
    if lacking:
        why = f"omitted, because their client addresses are unknown: {', '.join(lacking)}"
        click.echo(f"{why}. Start them, and run this command again", err=True)
        text = f"# {why}\n{text}"
    click.echo(text, nl=False)


def find_servers(address: str) -> tuple[Any, list[Server], list[str]]:
    """The ring of the node at an address, its nodes, and the names of those that nobody knows where to reach.

    Raises ServerError when that are all, UnreachableError.
    """
    ring = call_node(address, "GET", "/v1/ring")
    told = _told(address, ring)
    servers: list[Server] = []
    lacking: list[str] = []
    for node in ring["nodes"]:
        try:
            servers.append(_server(node, told[node["name"]]))
        except KeyError, ValueError:
            lacking.append(node["name"])
    if not servers:
        raise ServerError(f"{address}: no node of region {ring['region']} has reported its client address yet")
    return ring, servers, lacking


def _told(address: str, ring: Any) -> dict[str, Mapping[str, str]]:
    """Where the nodes of a ring take clients, by name.

    A node without data knows nothing of others like it, but each of those with data knows all.
    """
    told = _ask(address, ring)
    for node in ring["nodes"]:
        if all(each["name"] in told for each in ring["nodes"]):
            break
        if node["alive"] and "data" in node["roles"] and node["name"] in told:
            # It may have gone, or be reached by other nodes only.
            with suppress(EverwriteError, ValueError):
                told |= _ask(tls_prefix(address) + join_host_port(*_place(told[node["name"]]["http"], node)), ring)
    return told


def _ask(address: str, ring: Any) -> dict[str, Mapping[str, str]]:
    listeners = call_node(address, "GET", "/v1/listeners")
    return {each["node"]: each for each in listeners if each["region"] == ring["region"]}


def _server(node: Any, told: Mapping[str, str]) -> Server:
    """A node of the ring. Raises ValueError when it can't be told where it takes clients."""
    agent = _place(told["agent_check"], node) if told["agent_check"] else None
    return Server(node["name"], node["weight"], _place(told["redis"], node), _place(told["http"], node), agent)


def _place(told: str, node: Any) -> Place:
    """An address that a node has told. Where that has no host, it is the one at which other nodes reach it."""
    if not told.startswith(":"):
        return split_address(told)
    host = split_address(node["address"])[0]
    return split_address(join_host_port(host, int(told[1:])))
