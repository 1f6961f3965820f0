"""The Grafana dashboard. Its queries rely only on the labels `job` and `instance`, which every scrape adds."""

from typing import Any, Final, NamedTuple

__all__ = ["dashboard"]

_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_SELECTOR: Final = 'job=~"$job", instance=~"$instance"'
_COLUMNS: Final = 24
_STATES: Final = {"healthy": "green", "degraded": "yellow", "recovering": "yellow", "unhealthy": "red"}


class _Panel(NamedTuple):
    """One panel. `queries` are by legend. In them `{}` selects the chosen nodes, and `[]` is the interval of a rate.

    A panel with `red_from` shows one number, which is red from that value on.
    """

    title: str
    unit: str
    description: str
    queries: dict[str, str]
    red_from: float | None = None


def _by_node(title: str, unit: str, description: str, query: str) -> _Panel:
    return _Panel(title, unit, description, {"{{instance}}": query})


def _latency(quantile: float) -> str:
    return f"histogram_quantile({quantile}, sum by (le) (rate(everwrite_command_duration_seconds_bucket{{}}[])))"


_ROWS: Final = {
    "Health": (
        _Panel("Regions", "state", "The worst state that any node sees. `everwrite status` names the cause.",
               {"{{region}}": "max by (region) (everwrite_region_state{})"}, 3),
        _Panel("Nodes down", "none", "Nodes that Prometheus cannot scrape.", {"": "count(up{}) - sum(up{})"}, 1),
        _Panel("Partitions without a leader", "none", "Their keys cannot be read or written.",
               {"": "max(everwrite_partitions_without_leader{})"}, 1),
        _Panel("Replication lag", "s", "The age of the oldest write that some peer lacks.",
               {"": "max(everwrite_replication_lag_seconds{})"}, 10),
        _Panel("Nodes with a full disk", "none", "They refuse writes that add data.",
               {"": "sum(everwrite_read_only{})"}, 1),
        _Panel("Age of the last backup", "s", "Empty until the first backup.",
               {"": "time() - max(everwrite_backup_timestamp_seconds{})"}, 172_800),
    ),
    "Clients": (
        _by_node("Replies", "ops", "To Redis and HTTP clients.", "rate(everwrite_client_replies_total{}[])"),
        _Panel("Busiest commands", "ops", "Counted at the node that executes them.",
               {"{{command}}": "topk(10, sum by (command) (rate(everwrite_commands_total{}[])) > 0)"}),
        _Panel("Latency", "s", "From a command's arrival to its reply.",
               {"p50": _latency(0.5), "p99": _latency(0.99), "p99.9": _latency(0.999)}),
        _Panel("Errors", "ops", "Error replies by code.",
               {"{{code}}": "sum by (code) (rate(everwrite_client_errors_total{}[]))"}),
        _Panel("Overload and timeouts", "ops", "A write that timed out may or may not have been applied.", {
            "shed": "sum(rate(everwrite_requests_refused_total{}[]) + rate(everwrite_commands_overdue_total{}[]))",
            "too few replicas": "sum(rate(everwrite_redis_unavailable_total{}[]))",
            "write timeouts": "sum(rate(everwrite_redis_write_timeouts_total{}[]))",
        }),
        _by_node("Connections", "none", "Of Redis clients.", "everwrite_redis_clients{}"),
    ),
    "Replication": (
        _Panel("Lag by receiving region", "s", "How many seconds of writes a failover to it would lose.",
               {"{{region}}": "max by (region) (everwrite_replication_lag_seconds{})"}),
        _Panel("Traffic by receiving region", "Bps", "It includes the traffic within each region.",
               {"{{region}}": "sum by (region) (rate(everwrite_replication_sent_bytes_total{}[]))"}),
        _Panel("Merged conflicts", "ops", "With lww, the older write lost: `everwrite conflicts` lists them.",
               {"{{kind}}": "sum by (kind) (rate(everwrite_conflicts_resolved_total{}[]))"}),
        _by_node("Partitions led", "none", "A change is an election or a handover.", "everwrite_partitions_led{}"),
        _by_node("Partitions moving", "none", "A rebalance ends at 0.", "everwrite_ring_partitions_moving{}"),
        _by_node("Garbage collection lag", "s", "It grows while a node is away.",
                 "everwrite_collection_behind_seconds{}"),
    ),
    "Machines": (
        _by_node("CPU", "none", "Cores in use by all threads. Commands run on one of them.",
                 "rate(process_cpu_seconds_total{}[])"),
        _by_node("Memory", "percentunit", "Of the container's limit, or of the machine.",
                 "everwrite_memory_bytes{} / everwrite_memory_limit_bytes{}"),
        _by_node("Disk headroom", "bytes", "The data that still fits.", "everwrite_disk_headroom_bytes{}"),
        _by_node("Data on disk", "bytes", "Tables and log.", "everwrite_table_bytes{} + everwrite_wal_bytes{}"),
        _by_node("Keys", "short", "Live keys that the node stores.", "everwrite_keys{}"),
        _by_node("Duration of an fsync", "s", "Each write waits for one on a majority of nodes.",
                 "rate(everwrite_wal_fsync_seconds_total{}[]) / rate(everwrite_wal_fsyncs_total{}[])"),
        _by_node("Block cache misses", "ops", "Reads of table files: raise `block_cache_bytes` to avoid them.",
                 "rate(everwrite_block_cache_misses_total{}[])"),
        _by_node("Event loop stalls", "ops", "Steps that took 50 ms or more.", "rate(everwrite_stalls_total{}[])"),
        _by_node("Certificate validity", "s", "`everwrite cluster init` renews them in their last 90 days.",
                 "everwrite_certificate_expiry_timestamp_seconds{} - time()"),
    ),
}  # fmt: skip


def dashboard() -> dict[str, Any]:
    """The dashboard's JSON model, for Grafana's import or provisioning."""
    panels, top = list[dict[str, Any]](), 0
    for title, row in _ROWS.items():
        panels.append({"type": "row", "title": title, "gridPos": {"x": 0, "y": top, "w": _COLUMNS, "h": 1}})
        width, height = (8, 8) if row[0].red_from is None else (4, 4)
        for number, panel in enumerate(row):
            line, x = divmod(number * width, _COLUMNS)
            panels.append(_model(panel) | {"gridPos": {"x": x, "y": top + 1 + line * height, "w": width, "h": height}})
        top = panels[-1]["gridPos"]["y"] + height
    variables = [
        {"type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus"},
        _variable("job", "Job", "label_values(everwrite_build_info, job)"),
        _variable("instance", "Node", 'label_values(up{job=~"$job"}, instance)')
        | {"multi": True, "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}},
    ]
    return {
        "uid": "everwrite",
        "title": "Everwrite",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "templating": {"list": variables},
        "panels": [panel | {"id": number} for number, panel in enumerate(panels, 1)],
    }


def _variable(name: str, label: str, query: str) -> dict[str, Any]:
    return {
        "type": "query",
        "name": name,
        "label": label,
        "datasource": _SOURCE,
        "query": query,
        "refresh": 2,
        "sort": 1,
    }


def _model(panel: _Panel) -> dict[str, Any]:
    is_stat = panel.red_from is not None
    defaults: dict[str, Any] = {"unit": panel.unit}
    if is_stat:
        steps = [{"color": "green", "value": None}, {"color": "red", "value": panel.red_from}]
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
    if panel.unit == "state":
        states = {str(value): {"text": text, "color": color} for value, (text, color) in enumerate(_STATES.items())}
        defaults |= {"unit": "none", "mappings": [{"type": "value", "options": states}]}
    targets = [
        {
            "refId": chr(ord("A") + number),
            "datasource": _SOURCE,
            "expr": query.replace("{}", f"{{{_SELECTOR}}}").replace("[]", "[$__rate_interval]"),
            "legendFormat": legend,
            "instant": is_stat,
            "range": not is_stat,
        }
        for number, (legend, query) in enumerate(panel.queries.items())
    ]
    return {
        "type": "stat" if is_stat else "timeseries",
        "title": panel.title,
        "description": panel.description,
        "datasource": _SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "targets": targets,
    }
