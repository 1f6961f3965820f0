"""The cluster file for an assessment."""

from collections.abc import Mapping, Sequence
from typing import Any

from everwrite.server.common.settings.cluster_file import parse_cluster
from everwrite.server.common.settings.deployment_settings import NODES_SERVICE
from everwrite.server.common.settings.writer import toml_line
from everwrite.server.tools.assessment.sizing import GIB, MIB, REPLICAS, Machines

__all__ = ["draft_cluster_file"]


def draft_cluster_file(
    name: str,
    regions: Sequence[str],
    domain: str | None,
    namespace: str | None,
    machines: Machines,
    settings: Mapping[str, Any],
    witness: str | None = None,
) -> str:
    """The text of a cluster file whose nodes are at `NODE.domain`, and with a `namespace` in Kubernetes.

    The names of the regions must be valid. Raises ConfigError for another invalid name.
    """
    domain = domain or (f"{NODES_SERVICE}.{namespace}.svc.cluster.local" if namespace else "db.example")
    lines = [
        "# Written by `everwrite assess`. Check the addresses, and run `everwrite cluster init` on this file.",
        toml_line("cluster", name),
        "",
        "[settings]",
        f'block_cache_bytes = "{machines.block_cache_bytes // MIB}MiB"',
        *[f'index_bytes = "{machines.index_bytes // GIB}GiB"'] * bool(machines.index_bytes),
        *["spread = true"] * (machines.nodes > REPLICAS),
        *(toml_line(setting, value) for setting, value in settings.items()),
        "",
        "# Of each node.",
        "[resources]",
        f"cpu = {machines.cpu_cores}",
        f'memory = "{machines.memory_bytes // GIB}GiB"',
        f'disk = "{machines.disk_bytes // GIB}GiB"',
        "",
        "# [backup]",
        f'# destination = "s3://backups/{name}"',
        '# every = "6h"',
        '# keep = "7d"',
    ]
    if namespace is not None:
        lines += ["", "[kubernetes]", toml_line("namespace", namespace)]
    for region in regions:
        nodes = (f"{region}-{number}" for number in range(machines.nodes))
        lines += ["", f"[regions.{region}]", *(toml_line(node, f"{node}.{domain}") for node in nodes)]
    if witness is not None:
        entry = toml_line(f"{witness}-0", {"address": f"{witness}-0.{domain}", "roles": ["witness"]})
        lines += ["", "# At a third site. It votes, and stores no keys.", f"[regions.{witness}]", entry]
    text = "\n".join(lines) + "\n"
    parse_cluster(text, "the cluster file")
    return text
