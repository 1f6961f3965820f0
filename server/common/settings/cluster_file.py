"""The cluster file: the regions, nodes and settings of a whole cluster (docs/reference/cluster-file.md)."""

import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import tomlkit

from everwrite.errors import ConfigError
from everwrite.server.common.settings.certs import RESERVED_NODES
from everwrite.server.common.settings.config import NodeConfig, checked_config, file_values, parse_toml, suggestion
from everwrite.server.common.settings.deployment_settings import Backup, Kubernetes, Resources, read_table
from everwrite.server.common.settings.node_config import Peer
from everwrite.server.common.settings.writer import toml_line
from everwrite.server.common.util.addresses import NAME_ALLOWED, NAME_PATTERN, is_host, is_loopback
from everwrite.util.host_port import is_ip, join_host_port, split_host_port

__all__ = ["Cluster", "Member", "parse_cluster", "with_nodes"]

DATA_DIRECTORY: Final = Path("/var/lib/everwrite")
# All nodes must agree on these.
CLUSTER_WIDE: Final = (
    "partitions", "replication_factor", "spread", "placement", "pinned_buckets", "pinned_databases", "presets",
)  # fmt: skip
NODES_PER_HOST_MAX: Final = 21
# Between the ports of two nodes of one host.
PORT_STEP: Final = 10
# The node's own defaults are shares of the whole host's memory.
SHARED_HOST_BLOCK_CACHE_BYTES: Final = 256 << 20
SHARED_HOST_INDEX_BYTES: Final = 512 << 20

_PORTS: Final = ("redis_port", "http_port", "peer_port")
_ALL_PORTS: Final = (*_PORTS, "redis_cluster_port", "sentinel_port")
_ADDRESSES: Final = ("peer_address", "client_address", "redis_cluster_address", "sentinel_address", "agent_check")
_KEYS: Final = [
    "cluster", "client_names", "client_tls", "nodes_per_host", "settings", "resources", "backup", "kubernetes",
    "regions",
]  # fmt: skip
# Kubernetes adds prefixes and suffixes, and allows 63.
_POD_REGION_LETTERS_MAX: Final = 40
_GENERATED: Final = (
    "cluster", "region", "node", "peers", "join", "auto_join", "certs", "token_keys", "password_file", "witness",
)  # fmt: skip
# With those of `tls`, the settings that apply to a witness.
_OF_WITNESS: Final = ("roles", "data", "host", "peer_host", "peer_address", *_PORTS)
_DEFAULTS: Final = NodeConfig()
_CERTIFICATE_NAME: Final = re.compile(r"(\*\.)?[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")


@dataclass(frozen=True)
class Member:
    """One node. `settings` has the values of its configuration by path, and `origins` where the file gives them.

    `number` counts the nodes of one line of the file, from 1.
    """

    region: str
    name: str
    address: str
    settings: Mapping[str, Any]
    origins: Mapping[str, str]
    number: int = 1

    def setting(self, path: str) -> Any:
        """The value of a top-level setting, or its default."""
        return self.settings.get(path, getattr(_DEFAULTS, path))

    @property
    def is_witness(self) -> bool:
        """Whether it only votes."""
        return "witness" in self.setting("roles")

    @property
    def service(self) -> str:
        """The name of its systemd unit and state directory."""
        return "everwrite" if self.number == 1 else f"everwrite-{self.number}"

    def endpoint(self, port: str) -> str:
        """`HOST:PORT` of the listener whose port is the setting `port`."""
        return join_host_port(self.address, self.setting(port))

    def peer(self) -> Peer:
        """This node as an entry of the others' `peers`."""
        address = self.setting("peer_address") or self.endpoint("peer_port")
        return Peer(self.region, address, self.name, *map(self.setting, ("weight", "rack", "roles")))


@dataclass(frozen=True)
class Cluster:
    """A valid cluster file. `client_names` are further names in the nodes' certificates.

    The `witness` is not among the `members`, and its region is not among the `regions`.
    """

    source: str
    name: str
    members: tuple[Member, ...]
    client_names: tuple[str, ...]
    client_tls: bool
    resources: Resources
    backup: Backup | None
    kubernetes: Kubernetes | None
    witness: Member | None = None

    @property
    def processes(self) -> tuple[Member, ...]:
        """The members, and then the witness."""
        return (*self.members, self.witness) if self.witness else self.members

    @property
    def regions(self) -> list[str]:
        """In the order of the file."""
        return list(dict.fromkeys(member.region for member in self.members))

    @property
    def backup_nodes(self) -> list[Member]:
        """The first node of each region that is backed up."""
        regions = (self.backup.regions or self.regions[:1]) if self.backup else ()
        return [next(member for member in self.members if member.region == region) for region in regions]

    def config_of(
        self, member: Member, peers: tuple[Peer, ...], *, joins: bool, added: bool = False
    ) -> tuple[NodeConfig, set[str]]:
        """A node's configuration, with paths relative to its bundle, and the settings that are not defaults.

        `added`: its region was added to the cluster. Raises `ConfigError` if settings contradict each other.
        """
        everywhere = "::" if ":" in member.address else "0.0.0.0"
        listen = member.address if is_loopback(member.address) else everywhere
        cert, key = Path(f"{member.name}.pem"), Path(f"{member.name}.key")
        # The third site gets no secret that would let it read or write keys as a client.
        of_nodes = {"password_file": Path("password"), "token_keys": Path("tokens.key")}
        witness = {"witness": f"{self.witness.region}@{self.witness.peer().address}"} if self.witness else {}
        values = {
            "cluster": self.name, "region": member.region, "node": member.name, "data": DATA_DIRECTORY,
            "host": listen, "peer_host": listen, "peer_address": member.peer().address, "peers": peers,
            **({} if member.is_witness else {**of_nodes, **witness}),
            "certs.ca": Path("ca.pem"), "certs.cert": cert, "certs.key": key,
            **({"tls.cert": cert, "tls.key": key} if self.client_tls else {}),
            **({"join": True, "auto_join": True} if joins else {}),
            **({"join_cluster": True} if added else {}),
            **member.settings,
        }  # fmt: skip
        origins = dict.fromkeys(values, self.source) | dict(member.origins)
        return checked_config(values, origins), set(values)


def parse_cluster(text: str, source: str) -> Cluster:
    """Parse a cluster file; `source` is its name in messages. Raises `ConfigError` with one line per problem."""
    table = parse_toml(text, source)
    problems = [f"{source}: {key}: unknown key; {suggestion(key, _KEYS)}" for key in table if key not in _KEYS]
    name, names, tls = table.get("cluster"), table.get("client_names", []), table.get("client_tls", True)
    if not _is_name(name):
        given = "is missing" if name is None else f"{name!a:.80} is invalid"
        problems.append(f'{source}: cluster: {given}: must be a name of {NAME_ALLOWED}, as in cluster = "shop"')
    if not (isinstance(names, list) and all(_is_address(each, wildcard=True) for each in names)):
        problems.append(f'{source}: client_names: must be a list of host names or IP addresses, like ["db.example"]')
    if not isinstance(tls, bool):
        problems.append(f"{source}: client_tls: must be true or false")
    shared = _settings(table.get("settings", {}), f"{source}: settings", problems)
    members = tuple(_members(table.get("regions"), shared, source, problems))
    count = table.get("nodes_per_host", 1)
    if type(count) is not int or not 1 <= count <= NODES_PER_HOST_MAX:
        problems.append(f"{source}: nodes_per_host: must be a whole number from 1 to {NODES_PER_HOST_MAX}")
    elif count > 1 and not problems:
        members = tuple(node for member in members for node in _nodes_of_host(member, count))
        problems += dict.fromkeys(f"{source}: nodes_per_host: {problem}" for problem in _host_problems(members))
    resources = read_table(table, "resources", Resources, source, problems) or Resources()
    backup = read_table(table, "backup", Backup, source, problems)
    kubernetes = read_table(table, "kubernetes", Kubernetes, source, problems)
    if not problems:
        problems += (f"{source}: {problem}" for problem in _conflicts(members, tls))
        problems += (f"{source}: {problem}" for problem in _witness_problems(members))
        regions = {member.region for member in members if not member.is_witness}
        unknown = (each for each in (backup.regions if backup else ()) if each not in regions)
        problems += (f"{source}: backup: regions: there is no region {each!r}" for each in unknown)
        if kubernetes:
            problems += dict.fromkeys(f"{source}: kubernetes: {problem}" for problem in _pod_problems(members))
    if problems:
        raise ConfigError("\n".join(problems))
    witness = next((member for member in members if member.is_witness), None)
    nodes = tuple(member for member in members if member is not witness)
    return Cluster(source, str(name), nodes, tuple(names), tls, resources, backup, kubernetes, witness)


def _is_name(value: object) -> bool:
    return isinstance(value, str) and re.match(NAME_PATTERN, value) is not None


def _is_address(value: object, *, wildcard: bool = False) -> bool:
    """Whether `value` can be dialled and put into a certificate."""
    if not isinstance(value, str) or "%" in value or value in ("0.0.0.0", "::"):
        return False
    name = value.removeprefix("*.") if wildcard else value
    mistyped_ip = name.replace(".", "").isdigit()
    return is_ip(value) or (is_host(name) and not mistyped_ip and _CERTIFICATE_NAME.fullmatch(value) is not None)


def _settings(table: object, where: str, problems: list[str]) -> dict[str, Any]:
    if not isinstance(table, dict):
        problems.append(f"{where}: must be a table of node settings")
        return {}
    problems += (f"{where}: {key}: is generated and cannot be set" for key in table if key in _GENERATED)
    given = {key: value for key, value in table.items() if key not in _GENERATED}
    return file_values(given, where, Path(), problems)


def _members(regions: object, shared: Mapping[str, Any], source: str, problems: list[str]) -> Iterator[Member]:
    if not isinstance(regions, dict) or not regions:
        problems.append(f'{source}: has no regions: add a table [regions.NAME] with lines NODE = "ADDRESS"')
        return
    for region, nodes in regions.items():
        if not _is_name(region):
            problems.append(f"{source}: regions.{region}: the name of a region must be {NAME_ALLOWED}")
        if not isinstance(nodes, dict) or not nodes:
            problems.append(f'{source}: regions.{region}: must be a table with a line NODE = "ADDRESS" for each node')
            continue
        for name, entry in nodes.items():
            where = f"{source}: regions.{region}.{name}"
            table = dict(entry) if isinstance(entry, dict) else {"address": entry}
            address = table.pop("address", None)
            if not _is_name(name):
                problems.append(f"{where}: the name of a node must be {NAME_ALLOWED}")
            elif name in RESERVED_NODES:
                problems.append(f"{where}: this name is reserved for the bundle's {RESERVED_NODES[name]}")
            if not _is_address(address):
                problems.append(
                    f'{where}: must be a host name or an IP address without a port, like "10.0.1.10", or a table like '
                    '{ address = "10.0.1.10", redis_port = 6379 }'
                )
                continue
            own = _settings(table, where, problems)
            problems += (
                f"{where}: {path}: applies to all nodes: move it to [settings]" for path in own if path in CLUSTER_WIDE
            )
            origins = dict.fromkeys(shared, f"{source}: settings") | dict.fromkeys(own, where)
            settings = {**shared, **own}
            if "witness" in (settings.get("roles") or ()):
                settings = {path: each for path, each in settings.items() if path in _OF_WITNESS or path[:4] == "tls."}
                problems += (f"{where}: {path}: does not apply to a witness" for path in own if path not in settings)
            yield Member(region, name, str(address), settings, origins)


def _witness_problems(members: tuple[Member, ...]) -> Iterator[str]:
    witnesses = [member for member in members if member.is_witness]
    if len(witnesses) > 1:
        yield f"{witnesses[0].name} and {witnesses[1].name} are both witnesses: a cluster has at most one"
    elif witnesses and len(members) == 1:
        yield f"has only the witness {witnesses[0].name}: add the regions that store data"
    elif witnesses and sum(member.region == witnesses[0].region for member in members) > 1:
        yield f"the witness {witnesses[0].name} must be the only node of its region, at a site of its own"


def _nodes_of_host(host: Member, count: int) -> Iterator[Member]:
    """The nodes of one line. They share a rack, which keeps the replicas of a key on different hosts."""
    if "data" not in host.setting("roles"):
        yield host
        return
    shared = {"block_cache_bytes": SHARED_HOST_BLOCK_CACHE_BYTES, "index_bytes": SHARED_HOST_INDEX_BYTES}
    shared = shared | {"spread": True} if count > 1 else {}
    first = replace(host, settings={**shared, **host.settings, "rack": host.setting("rack") or host.name})
    yield first
    for number in range(2, count + 1):
        step = PORT_STEP * (number - 1)
        # One name server answers for the host.
        settings = {path: value for path, value in first.settings.items() if not path.startswith("dns.")}
        settings |= {path: port + step for path in _ALL_PORTS if (port := host.setting(path))}
        for path in filter(host.setting, _ADDRESSES):
            name, port = split_host_port(host.setting(path))
            settings[path] = join_host_port(name, port + step)
        settings["data"] = Path(f"{host.settings.get('data', DATA_DIRECTORY)}-{number}")
        if socket := host.settings.get("redis_socket"):
            settings["redis_socket"] = type(socket)(f"{socket}-{number}")
        yield Member(host.region, f"{host.name}-{number}", host.address, settings, host.origins, number)


def _host_problems(members: tuple[Member, ...]) -> Iterator[str]:
    """What keeps several nodes from running on each host, with the replicas of each key on different hosts."""
    holders = [member for member in members if "data" in member.setting("roles")]
    names = [member.name for member in members]
    racks: dict[str, str] = {}
    for member in holders:
        if not _is_name(member.name) or names.count(member.name) > 1:
            yield f"node {member.number} of a host would be named {member.name}, which is too long or taken"
        addresses = [int(member.setting(path).rpartition(":")[2]) for path in _ADDRESSES if member.setting(path)]
        if max(*addresses, *map(member.setting, _ALL_PORTS)) > 65535:
            yield f"the ports of {member.name} would be above 65535"
        rack = racks.setdefault(member.address.lower(), member.setting("rack"))
        if rack != member.setting("rack") and not is_loopback(member.address):
            yield f"host {member.address} has several lines: give each host one"
        found = len({each.setting("rack") for each in holders if each.region == member.region})
        if found < (replicas := member.setting("replication_factor")):
            yield (
                f"region {member.region} needs {replicas} hosts in different racks, so that replicas never share a "
                f"host, and has {found}"
            )


def _pod_problems(members: tuple[Member, ...]) -> Iterator[str]:
    """What keeps each region from being a StatefulSet, whose pods are numbered and alike."""
    if any(member.number > 1 for member in members):
        yield "remove nodes_per_host: each node is a pod"
        return
    for member in members:
        region = [each for each in members if each.region == member.region]
        if member.name not in (f"{member.region}-{number}" for number in range(len(region))):
            yield f"the nodes of {member.region} must be named {member.region}-0 to {member.region}-{len(region) - 1}"
        if len(member.region) > _POD_REGION_LETTERS_MAX:
            yield f"the name of region {member.region} has more than {_POD_REGION_LETTERS_MAX} characters"
        for path in (*_ALL_PORTS, "redis_cluster"):
            if member.setting(path) != region[0].setting(path):
                yield f"the nodes of {member.region} must have the same {path}"
        if is_loopback(member.address):
            yield f"other pods cannot reach {member.name} at {member.address}"
        if "tls.ca" in member.settings and member.settings.get("tls.client_certificates") != "optional":
            yield 'the probes have no client certificate: set tls.client_certificates = "optional"'


def _conflicts(members: tuple[Member, ...], client_tls: bool) -> Iterator[str]:
    regions: dict[str, str] = {}
    owners: dict[str, str] = {}
    for member in members:
        if (region := regions.setdefault(member.name, member.region)) != member.region:
            yield f"node {member.name} is in both {region} and {member.region}: names must be unique in the cluster"
        if not all(map(member.setting, _PORTS)):
            yield f"node {member.name} has port 0: other nodes and clients need fixed ports"
        data = Path(member.name) / member.settings.get("data", DATA_DIRECTORY)  # a relative one is in the bundle
        directory = f"the data directory {data} on {member.address.lower()}"
        for resource in (*(member.endpoint(port).lower() for port in _PORTS), directory):
            if (owner := owners.setdefault(resource, member.name)) != member.name:
                yield f"nodes {owner} and {member.name} both use {resource}"
                break
    if not client_tls and any(path.startswith("tls.") for member in members for path in member.settings):
        yield "client_tls = false contradicts the tls settings: remove one of them"


def with_nodes(text: str, source: str, region: str, nodes: Mapping[str, Mapping[str, Any]]) -> str:
    """The text of a valid cluster file with more nodes in `region`, which may be new. Comments and layout stay.

    `nodes` maps names to tables of `address` and settings. Raises `ConfigError` if the layout is too unusual to edit.
    """
    entries = {name: table["address"] if len(table) == 1 else dict(table) for name, table in nodes.items()}
    expected = parse_toml(text, source)
    is_new = region not in expected["regions"]
    expected["regions"].setdefault(region, {}).update(entries)
    end = "\r\n" if "\r\n" in text else "\n"
    added = [toml_line(name, entry) + end for name, entry in entries.items()]
    lines = (text if text.endswith("\n") else text + end).splitlines(keepends=True)
    if is_new:
        places, added = [len(lines)], [end, f"[regions.{tomlkit.key(region).as_string()}]{end}", *added]
    else:
        places = [at for at in range(len(lines), 0, -1) if lines[at - 1].strip()[:1] not in ("", "#")]
    # The parser decides which position is in the region's table. tomlkit would insert below the next one's comment.
    for at in places:
        edited = "".join([*lines[:at], *added, *lines[at:]])
        try:
            if tomllib.loads(edited.removeprefix("\ufeff")) == expected:
                return edited
        except tomllib.TOMLDecodeError:
            continue
    raise ConfigError(
        f"{source}: cannot be edited, since it has no line [regions.{region}]: add the nodes by hand, and run "
        "`everwrite cluster init`"
    )
