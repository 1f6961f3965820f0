"""The cluster directory: a cluster's secrets, and for each node a bundle of all files that it needs to start.

Invariants (docs/reference/cluster-file.md):
- The certificate authority, the password, the token keys and the backup key are generated once and never replaced.
- The founders of a region never change. Each of them derives the first ring from its own configuration, so all
  their bundles must list the same nodes. Every later node joins the ring instead.
"""

import datetime
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from everwrite.errors import ConfigError, translating
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.cluster_file import Cluster, Member
from everwrite.server.common.settings.node_config import Certs, NodeConfig, Peer
from everwrite.server.common.settings.writer import to_toml
from everwrite.server.common.util.addresses import split_address
from everwrite.server.common.util.versioned_json import decode_versioned

__all__ = ["BACKUP_KEY_FILE", "FOUNDERS_FILE", "Bundle", "backup_standby", "read_file", "update_file", "write_bundles"]

FOUNDERS_FILE: Final = "founders.json"
BACKUP_KEY_FILE: Final = "backup.key"
RENEW_BEFORE: Final = datetime.timedelta(days=90)

_SHARED_FILES: Final = ("ca.pem", "password", "tokens.key")
_NEVER_STARTED: Final = "If no node has ever started, delete {path} and run this again"
_HEADER: Final = "# Written by `everwrite cluster init`. Change the cluster file, not this one.\n"
_UNIT: Final = """\
[Unit]
Description=Everwrite node {node}
Wants=network-online.target
After=network-online.target time-sync.target

[Service]
Type=notify
User=everwrite
Environment=PATH=/opt/everwrite/bin:/usr/local/bin:/usr/bin:/bin
ExecStart=/usr/bin/env everwrite serve --config /etc/everwrite/{node}.toml
ExecReload=/bin/sh -c 'everwrite config show --config /etc/everwrite/{node}.toml >/dev/null && kill -HUP $$MAINPID'
StateDirectory={service}
StateDirectoryMode=0700
Restart=always
RestartSec=2
# Status 2 is an invalid configuration, which a restart does not fix.
RestartPreventExitStatus=2
# A start replays the write-ahead log; a stop drains for up to 10 seconds.
TimeoutStartSec=15min
TimeoutStopSec=30
LimitNOFILE=65536
NoNewPrivileges=yes
PrivateTmp=yes
ProtectHome=yes
ProtectSystem=full

[Install]
WantedBy=multi-user.target
"""
_BACKUP_UNIT_FILE: Final = "everwrite-backup.service"
# Not a timer: the command keeps its own schedule, and can archive the log between two backups.
_BACKUP_UNIT: Final = """\
[Unit]
Description=Everwrite backups of region {region}
Wants=network-online.target
After=network-online.target everwrite.service

[Service]
Type=exec
User=everwrite
Environment=PATH=/opt/everwrite/bin:/usr/local/bin:/usr/bin:/bin
# For variables such as AWS_ACCESS_KEY_ID.
EnvironmentFile=-/etc/everwrite/backup.env
ExecStart=/usr/bin/env everwrite {arguments}
# Backups in a directory below /var/lib/everwrite-backup need no preparation.
StateDirectory=everwrite-backup
StateDirectoryMode=0700
Restart=always
RestartSec=10
NoNewPrivileges=yes
# Without PrivateTmp and ProtectHome, which would discard or refuse backups in those directories.
ProtectSystem=full

[Install]
WantedBy=multi-user.target
"""


class Bundle(NamedTuple):
    """One node's bundle. `joins`: the node adds itself to a running region. `status`: what was done to its files."""

    region: str
    node: str
    address: str
    path: Path
    joins: bool
    status: Literal["created", "updated", "unchanged"]


class _Founders(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of `FOUNDERS_FILE`."""

    version: Literal[1]
    cluster: str
    partitions: int
    replication_factor: int
    regions: dict[str, list[Peer]]
    added: list[str] = []  # the regions that wait for another one at their first start


def write_bundles(
    cluster: Cluster, directory: Path, *, new_region: str | None = None, renew: bool = False
) -> list[Bundle]:
    """Create or update the cluster directory, and return the bundles in the order of the cluster file.

    `new_region` gets new founders, even if the directory remembers a region of that name. `renew`: all certificates.

    Raises `ConfigError`. Nothing is written if the cluster file is invalid or contradicts the directory; after any
    other interruption, a second call completes the work.
    """
    path = directory / FOUNDERS_FILE
    recorded = _read_founders(path)
    if recorded is not None and new_region is not None:
        recorded.regions.pop(new_region, None)
    founders = _founders(cluster, recorded, path)
    configs = _configs(cluster, founders)
    if recorded is None:
        _create_secrets(directory, cluster.name)
    if cluster.backup and cluster.backup.encrypt and not os.path.lexists(directory / BACKUP_KEY_FILE):
        _create_backup_key(directory)
    shared = {name: read_file(directory / name) for name in _SHARED_FILES}
    update_file(path, msgspec.json.format(msgspec.json.encode(founders)) + b"\n")
    bundles = []
    for member, (config, given) in zip(cluster.processes, configs, strict=True):
        bundle = directory / "nodes" / member.name
        files = {
            **({"ca.pem": shared["ca.pem"]} if member.is_witness else shared),
            f"{member.service}.service": _UNIT.format(node=member.name, service=member.service).encode(),
            f"{member.name}.toml": (_HEADER + to_toml(config, only=given)).encode(),
        }
        files |= _backup_files(cluster, member, directory)
        existed = (bundle / f"{member.name}.toml").exists()
        changes = [
            _issue_certificate(directory, bundle, config, _hosts(cluster, member, config), renew=renew),
            *(update_file(bundle / name, content) for name, content in files.items()),
            *(_remove(bundle / name) for name in (_BACKUP_UNIT_FILE, BACKUP_KEY_FILE) if name not in files),
        ]
        status: Literal["created", "updated", "unchanged"] = "unchanged"
        if any(changes):
            status = "updated" if existed else "created"
        bundles.append(Bundle(member.region, member.name, member.address, bundle, config.join, status))
    return bundles


def _read_founders(path: Path) -> _Founders | None:
    if not os.path.lexists(path):
        return None
    with translating(msgspec.DecodeError, ConfigError, f"{path}: is damaged: "):
        return decode_versioned(read_file(path), _Founders, 1, path)


def _founders(cluster: Cluster, recorded: _Founders | None, path: Path) -> _Founders:
    """The recorded founders with their present addresses, and the nodes of each new region."""
    first = cluster.members[0]
    before = recorded or _Founders(
        1, cluster.name, first.setting("partitions"), first.setting("replication_factor"), {}
    )
    if before.cluster != cluster.name:
        raise ConfigError(f"{path.parent}: belongs to cluster {before.cluster}: choose another --directory")
    if problems := [f"{cluster.source}: {change}" for change in _forbidden_changes(cluster, before)]:
        raise ConfigError("\n".join([*problems, _NEVER_STARTED.format(path=path)]))
    present = {(member.region, member.name): member.peer() for member in cluster.members}
    regions = {
        region: [present.get((region, str(peer.node)), peer) for peer in peers]
        for region, peers in before.regions.items()
        if any(member.region == region for member in cluster.members)
    }
    for member in cluster.members:
        if member.region not in before.regions:
            regions.setdefault(member.region, []).append(member.peer())
    # Some region has to start without waiting, also after the first ones were removed.
    kept = regions.keys() & before.regions.keys()
    first_regions = kept - {*before.added} or kept or regions.keys()
    return msgspec.structs.replace(before, regions=regions, added=sorted(regions.keys() - first_regions))


def _forbidden_changes(cluster: Cluster, before: _Founders) -> Iterator[str]:
    for name in ("partitions", "replication_factor"):
        if cluster.members[0].setting(name) != getattr(before, name):
            yield f"{name} was {getattr(before, name)}, and cannot change once the cluster has started"
    for member in cluster.members:
        for founder in before.regions.get(member.region, ()):
            present = msgspec.structs.replace(member.peer(), address=founder.address)
            if founder.node == member.name and present != founder:
                yield (
                    f"{member.name} founded its region with weight {founder.weight:g}, rack {founder.rack!r} and roles "
                    f"{'+'.join(founder.roles)}: keep these here, and change the ring with `everwrite ring apply`"
                    + (
                        ". With nodes_per_host, a host's default rack is its name"
                        if present.rack == member.name
                        else ""
                    )
                )


def _configs(cluster: Cluster, founders: _Founders) -> list[tuple[NodeConfig, set[str]]]:
    configs = []
    problems: dict[str, None] = {}  # a shared setting is reported once, not for each node
    for member in cluster.members:
        first_ring = founders.regions[member.region]
        joins = member.name not in (peer.node for peer in first_ring)
        near = [each.peer() for each in cluster.members if each.region == member.region] if joins else first_ring
        far = [
            Peer(each.region, each.peer().address, each.name)
            for each in cluster.members
            if each.region != member.region
        ]
        peers = tuple(peer for peer in (*near, *far) if peer.node != member.name)
        try:
            config, given = cluster.config_of(member, peers, joins=joins, added=member.region in founders.added)
            nodes = [RingNode(str(peer.node), peer.address, peer.weight, peer.rack, peer.roles) for peer in near]
            initial_ring(member.region, nodes, config.partitions, config.replication_factor)
            configs.append((config, given))
        except ConfigError as error:
            problems |= dict.fromkeys(str(error).splitlines())
        except ValueError as error:
            problems[f"{cluster.source}: regions.{member.region}: {error}"] = None
    if problems:
        raise ConfigError("\n".join(problems))
    return [*configs, cluster.config_of(cluster.witness, (), joins=False)] if cluster.witness else configs


def _create_secrets(directory: Path, cluster: str) -> None:
    """Generate those that are missing. An operator may have put a password there, or run `everwrite certs init`."""
    if not os.path.lexists(directory / "ca.pem"):
        certs.init_authority(directory, cluster=cluster)
    elif (owner := certs.cluster_of(directory / "ca.pem")) != cluster:
        raise ConfigError(f"{directory}: has the certificate authority of cluster {owner}: choose another --directory")
    if not os.path.lexists(directory / "tokens.key"):
        certs.add_token_key(directory)
    if not os.path.lexists(directory / "password"):
        update_file(directory / "password", secrets.token_hex(32).encode() + b"\n")


def _create_backup_key(directory: Path) -> None:
    if copy := next(directory.glob(f"nodes/*/{BACKUP_KEY_FILE}"), None):
        raise ConfigError(f"{directory / BACKUP_KEY_FILE}: is missing, and the backups need it: copy it from {copy}")
    update_file(directory / BACKUP_KEY_FILE, secrets.token_hex(32).encode() + b"\n")


def backup_standby(cluster: Cluster, member: Member) -> str | None:
    """The region whose backups a node's host takes over; empty if it runs its own region's, None if it has no part."""
    regions = [each.region for each in cluster.backup_nodes]
    # The nodes of one host share its unit.
    beside = (each for each in cluster.members if (each.region, each.address) == (member.region, member.address))
    if not regions or member != next(beside, None):
        return None
    if member in cluster.backup_nodes:
        return ""
    return member.region if member.region in regions else regions[0]


def _backup_files(cluster: Cluster, member: Member, directory: Path) -> dict[str, bytes]:
    """What a bundle has if its host runs backups, or stands by for them."""
    if not cluster.backup or cluster.kubernetes or (standby := backup_standby(cluster, member)) is None:
        return {}
    arguments = cluster.backup.arguments(member.endpoint("http_port"), standby, tls=cluster.client_tls)
    unit = _BACKUP_UNIT.format(region=standby or member.region, arguments=" ".join(map(_unit_word, arguments)))
    key = {BACKUP_KEY_FILE: read_file(directory / BACKUP_KEY_FILE)} if cluster.backup.encrypt else {}
    return {_BACKUP_UNIT_FILE: unit.encode(), **key}


def _unit_word(word: str) -> str:
    """One argument of ExecStart, in which systemd expands nothing."""
    if re.fullmatch(r"[\w/=:.,-]+", word):
        return word
    return '"' + re.sub(r'([\\"])', r"\\\1", word).replace("%", "%%").replace("$", "$$") + '"'


def _hosts(cluster: Cluster, member: Member, config: NodeConfig) -> list[str]:
    addresses = config.client_address, config.redis_cluster_address, config.sentinel_address
    advertised = [split_address(each)[0] for each in addresses if each]
    advertised += cluster.kubernetes.host_names(member.region, member.name) if cluster.kubernetes else ()
    advertised += () if member.is_witness else cluster.client_names
    return list(dict.fromkeys([member.address, *advertised, *certs.DEFAULT_HOSTS]))


def _issue_certificate(directory: Path, bundle: Path, config: NodeConfig, hosts: list[str], *, renew: bool) -> bool:
    """Issue the node's certificate, unless the present one is good for `RENEW_BEFORE`. Returns whether it did."""
    files = Certs(directory / "ca.pem", bundle / f"{config.node}.pem", bundle / f"{config.node}.key")
    with suppress(ConfigError):
        expires = certs.check_certs(msgspec.structs.replace(config, certs=files))
        lasts = expires is not None and expires - datetime.datetime.now(datetime.UTC) > RENEW_BEFORE
        if lasts and not renew and certs.has_hosts(files.cert, hosts):
            return False
    certs.make_node(directory, region=config.region, node=config.node, hosts=hosts, force=True, to=bundle)
    return True


def read_file(path: Path) -> bytes:
    """A file of the cluster directory. Raises `ConfigError`."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: can't be read: {error.strerror}; restore it from your copy") from error


def update_file(path: Path, content: bytes, *, mode: int | None = None) -> bool:
    """Replace a file unless it has this content. Returns whether it did, and raises `ConfigError`.

    Without `mode`, only keys and passwords are private.
    """
    with suppress(OSError):
        if path.read_bytes() == content:
            return False
    certs.write_files({path: content}, force=True, mode=mode)
    return True


def _remove(path: Path) -> bool:
    """Returns whether the file existed."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    except OSError as error:
        raise ConfigError(f"{path}: can't be removed: {error.strerror}") from error
    return True
