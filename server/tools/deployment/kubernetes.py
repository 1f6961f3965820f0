"""The Helm chart, and its values and Secrets for each region of a cluster file."""

import base64
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from everwrite.errors import ConfigError
from everwrite.server.common.settings.bundles import BACKUP_KEY_FILE, backup_standby, read_file, update_file
from everwrite.server.common.settings.cluster_file import Cluster, Member
from everwrite.server.common.settings.deployment_settings import NODES_SERVICE
from everwrite.server.common.settings.version import software_version
from everwrite.util.host_port import is_ip, join_host_port
from everwrite.util.quantities import parse_size

__all__ = ["write_chart"]

_HERE: Final = Path(__file__).resolve().parent  # a tree of links has the modules, but not the chart
_CLUSTER_PORT_OFFSET: Final = 10_000
_WITNESS_VALUES: Final = {"witness": True, "cpu": "0.05", "memory": "256Mi", "disk": "1Gi"}


def write_chart(cluster: Cluster, directory: Path) -> Path:
    """Write `kubernetes/` in a cluster directory whose bundles are current, and return it. Raises ConfigError."""
    assert cluster.kubernetes is not None
    target = directory / "kubernetes"
    update_file(target / "rollout.sh", (_HERE / "rollout.sh").read_bytes(), mode=0o755)
    for source in filter(Path.is_file, (_HERE / "chart").rglob("*")):
        update_file(target / source.relative_to(_HERE), source.read_bytes())
    for region in dict.fromkeys(member.region for member in cluster.processes):
        shown, secrets = _region(cluster, region, directory)
        values = {
            "image": cluster.kubernetes.image or f"everwrite:{software_version()}",
            "namespace": cluster.kubernetes.namespace,
            "regions": {region: shown},
        }
        items = [
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": values["namespace"]}}
            | {"data": data}
            for name, data in secrets.items()
        ]
        manifest = {"apiVersion": "v1", "kind": "List", "items": items}
        for folder, content in ((target, values), (target / "secrets", manifest)):
            # JSON is YAML too.
            text = json.dumps(content, indent=2, ensure_ascii=False) + "\n"
            update_file(folder / f"{region}.yaml", text.encode(), mode=0o600)
    return target


def _region(cluster: Cluster, region: str, directory: Path) -> tuple[dict[str, Any], dict[str, dict[str, str]]]:
    """A region's values, which have no secret, and the data of its Secrets by name."""
    members = [each for each in cluster.processes if each.region == region]
    files = _encoded(file for each in members for file in _bundle_files(directory / "nodes" / each.name))
    # A file that an operator has added may be a key.
    public = {name: files.pop(name) for name in ("ca.pem", *(f"{each.name}.toml" for each in members))}
    secrets = {f"everwrite-{region}-keys": files}
    values = {
        "replicas": len(members),
        "cpu": f"{cluster.resources.cpu:g}",
        "memory": _quantity(cluster.resources.memory),
        "disk": _quantity(cluster.resources.disk),
        "scheme": "HTTPS" if cluster.client_tls else "HTTP",
        "ports": _ports(members[0]),
        "exposed": {
            each.name: {"ip" if is_ip(each.address) else "hostname": each.address}
            for each in members
            if NODES_SERVICE not in each.address.split(".")
        },
        "files": public,
        "secret": f"everwrite-{region}-keys",
    }
    if members[0].is_witness:
        return values | _WITNESS_VALUES, secrets
    if cluster.backup and (standby := backup_standby(cluster, members[0])) is not None:
        address = join_host_port(f"{members[0].name}.{NODES_SERVICE}", members[0].setting("http_port"))
        arguments = cluster.backup.arguments(address, standby, tls=cluster.client_tls)
        names, secret = ["password", *[BACKUP_KEY_FILE] * cluster.backup.encrypt], f"everwrite-backup-{region}-keys"
        secrets[secret] = _encoded(directory / name for name in names)
        values["backup"] = {
            # Kubernetes expands $(NAME).
            "args": [each.replace("$", "$$") for each in arguments],
            "directory": "" if cluster.backup.is_remote else cluster.backup.destination,
            "files": {"ca.pem": public["ca.pem"]},
            "secret": secret,
        }
    return values, secrets


def _ports(member: Member) -> dict[str, int]:
    redis = member.setting("redis_port")
    ports = {"redis": redis, "https": member.setting("http_port"), "peers": member.setting("peer_port")}
    ports["sentinel"] = member.setting("sentinel_port")
    if member.setting("redis_cluster"):
        default = redis + _CLUSTER_PORT_OFFSET if redis < _CLUSTER_PORT_OFFSET else 0
        ports["cluster"] = member.setting("redis_cluster_port") or default
    return {name: port for name, port in ports.items() if port}


def _bundle_files(bundle: Path) -> list[Path]:
    """They include the files that an operator has added for settings such as `tls.cert`."""
    return sorted(each for each in bundle.iterdir() if each.is_file() and each.suffix != ".service")


def _encoded(paths: Iterable[Path]) -> dict[str, str]:
    """The data of a Secret."""
    data: dict[str, str] = {}
    for path in paths:
        if not re.fullmatch(r"[-._a-zA-Z0-9]+", path.name):
            raise ConfigError(f"{path}: the name of a file in a Secret must be of letters, digits, '-', '.' and '_'")
        if data.setdefault(path.name, text := base64.b64encode(read_file(path)).decode()) != text:
            raise ConfigError(f"{path}: differs from that of another node, but a region's pods share their files")
    return data


def _quantity(text: str) -> str:
    mebibytes = -(-parse_size(text) >> 20)
    return f"{mebibytes}Mi" if mebibytes % 1024 else f"{mebibytes >> 10}Gi"
