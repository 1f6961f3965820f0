"""A Prometheus configuration that scrapes a cluster file's nodes, its alert rules, and the Grafana dashboard."""

import json
from pathlib import Path
from typing import Final

from everwrite.server.common.settings.bundles import read_file, update_file
from everwrite.server.common.settings.cluster_file import Cluster
from everwrite.server.services.inspection.problems import PROBLEMS
from everwrite.server.tools.deployment.grafana import dashboard

__all__ = ["alert_rules", "write_monitoring"]

_PROMETHEUS: Final = """\
# Written by `everwrite cluster init`. Put the password of the user prometheus in the file prometheus-password.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: everwrite
{tls}    basic_auth: {{username: prometheus, password_file: prometheus-password}}
    static_configs:
"""
_TLS: Final = "    scheme: https\n    tls_config: {ca_file: ca.pem}\n"


def alert_rules() -> str:
    """The file of Prometheus rules, of which docs/deploy/ has a copy."""
    lines = [
        "# Prometheus alert rules, generated from the problems of `everwrite status`.",
        '# Use one job per cluster, with a name that starts with "everwrite".',
        *("groups:", "  - name: everwrite", "    rules:"),
    ]
    for problem in PROBLEMS:
        for alert in problem.alerts:
            expression = alert.expression or f'everwrite_problem{{problem="{problem.name}"}} == 1'
            summary = alert.summary or f"{{{{ $labels.instance }}}} reports: {problem.when}."
            lines += [
                f"      - alert: Everwrite{alert.name}",
                f"        expr: '{expression}'",
                *[f"        for: {alert.duration}"] * bool(alert.duration),
                f"        labels: {{severity: {problem.severity}}}",
                "        annotations:",
                f"          summary: {json.dumps(summary)}",
                f'          description: "everwrite status gives the cause and the next step (problem {problem.name})"',
            ]
    return "\n".join(lines) + "\n"


def write_monitoring(cluster: Cluster, directory: Path) -> Path:
    """Write `monitoring/` in a cluster directory, and return it. It gets no secret. Raises ConfigError."""
    # Not `region` and `node`: the metrics use these labels for peers.
    targets = (
        f'      - {{targets: ["{each.endpoint("http_port")}"], labels: {{instance: "{each.name}"}}}}\n'
        for each in cluster.members
    )
    head = _PROMETHEUS.format(tls=_TLS * cluster.client_tls)
    files = {
        "prometheus.yml": "".join([head, *targets]).encode(),
        "alerts.yml": alert_rules().encode(),
        "ca.pem": read_file(directory / "ca.pem"),
        "dashboard.json": json.dumps(dashboard(), indent=2).encode() + b"\n",
    }
    for name, content in files.items():
        update_file(directory / "monitoring" / name, content)
    return directory / "monitoring"
