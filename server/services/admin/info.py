"""The text of INFO: sections of `name:value` lines, with the names that Redis clients and tools look for."""

import math
import os
import resource
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from everwrite.bindings.freeing_steps import pending_frees
from everwrite.bindings.resident_reads import without_waiting
from everwrite.server.commands.handlers.command_table import MODULES
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.version import REDIS_VERSION, software_version
from everwrite.server.control.region_health.endpoints import ClientEndpoint, place_lines
from everwrite.server.replication.leadership.leadership import Leadership
from everwrite.util.resources import private_memory

if TYPE_CHECKING:
    from everwrite.server.control.rings.ring_host import LocalRing
    from everwrite.server.services.admin.host import Host

__all__ = ["BUILT_IN_MODULES", "SECTIONS", "Info", "RegionInfo", "human_bytes"]

RUN_ID, STARTED_AT = secrets.token_hex(20), time.monotonic()
RATE_SECONDS_MIN = 0.1
SAMPLE_SECONDS = 1.0
# The fields of INFO stats, with the counters of the frontend that they show.
TOTALS = {
    "total_connections_received": "connections_received",
    "total_commands_processed": "commands_processed",
    "total_net_input_bytes": "bytes_received",
    "total_net_output_bytes": "bytes_sent",
    "rejected_connections": "connections_rejected",
    "expired_keys": "expired_keys",
    "evicted_clients": "clients_evicted",
    "keyspace_hits": "keyspace_hits",
    "keyspace_misses": "keyspace_misses",
    "total_protocol_errors": "protocol_errors",
    "total_ticks": "ticks",
    "total_rounds": "rounds",
    "total_commits": "commits",
}

Lines = dict[str, object]


def human_bytes(count: int) -> str:
    """A size as the `_human` fields show it."""
    size = float(count)
    for unit in "BKMG":
        if size < 1024 or unit == "G":
            return f"{size:.2f}{unit}" if unit != "B" else f"{count}B"
        size /= 1024
    return ""


def _server(host: Host) -> Lines:
    uptime = int(time.monotonic() - STARTED_AT)
    return {
        "redis_version": REDIS_VERSION,
        "everwrite_version": software_version(),
        "redis_mode": "standalone",
        "os": " ".join(os.uname()[:3:2]),
        "arch_bits": 64,
        "process_id": os.getpid(),
        "run_id": RUN_ID,
        "tcp_port": host.config.redis_port,
        "server_time_usec": time.time_ns() // 1000,
        "uptime_in_seconds": uptime,
        "uptime_in_days": uptime // 86400,
    }


def _clients(figures: Mapping[str, Any]) -> Lines:
    return {
        "connected_clients": figures["connected_clients"],
        "maxclients": figures["clients_max"],
        "blocked_clients": figures["blocked_clients"],
        "total_blocking_keys": figures["blocking_keys"],
        "total_blocking_keys_on_nokey": figures["blocking_keys_of_groups"],
        "client_buffer_bytes": figures["buffer_bytes"],
    }


def _pending_frees(host: Host) -> int:
    try:
        return without_waiting(host.store, lambda: pending_frees(host.store))
    except BlockingIOError:
        return 1  # freeing has not finished, and the count is not worth a wait for the disk


def _memory(host: Host) -> Lines:
    resident = int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    system = os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
    used = min(private_memory() or resident, resident)
    return {
        "used_memory": used,
        "used_memory_human": human_bytes(used),
        "used_memory_rss": resident,
        "used_memory_peak": peak,
        "used_memory_peak_human": human_bytes(peak),
        "used_memory_rss_human": human_bytes(resident),
        "used_memory_peak_perc": f"{min(used / peak, 1):.2%}",
        "total_system_memory": system,
        "total_system_memory_human": human_bytes(system),
        "mem_fragmentation_ratio": "1.00",
        "lazyfree_pending_objects": _pending_frees(host),
    }


def _persistence(host: Host) -> Lines:
    return {
        "loading": int(host.frontend.loading),
        "async_loading": 0,
        "aof_enabled": 1,
        "aof_last_write_status": "err" if host.frontend.failed or host.store.statistics()["read_only"] else "ok",
        "durability": host.config.durability,
    }


class Totals:
    """INFO stats. CONFIG RESETSTAT only moves their zero, because the metrics need counters that never fall."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._zero: Mapping[str, Any] = {}
        self._rate = 0
        self._sampled_at, self._sampled_commands = time.monotonic(), 0

    def reset(self) -> None:
        """Count from zero again."""
        self._zero = self._host.frontend.statistics()

    def fields(self, figures: Mapping[str, Any]) -> Lines:
        """From the frontend's statistics. The rate is the mean since an earlier call."""
        now, commands = time.monotonic(), figures["commands_processed"]
        if now - self._sampled_at >= RATE_SECONDS_MIN:
            self._rate = round((commands - self._sampled_commands) / (now - self._sampled_at))
            self._sampled_at, self._sampled_commands = now, commands
        totals = {name: figures[source] - self._zero.get(source, 0) for name, source in TOTALS.items()}
        return {**totals, "instantaneous_ops_per_sec": self._rate, **_cache(figures)}


def _cache(figures: Mapping[str, Any]) -> Lines:
    """Of a node that caches what others read."""
    if "hot_cache_hits" not in figures:
        return {}
    names = ("hits", "misses", "evictions", "invalidations", "entries", "bytes")
    return {"hot_cache": ",".join(f"{name}={figures[f'hot_cache_{name}']}" for name in names)}


class RegionInfo:
    """The sections of INFO about the node's region. `levels()` gives the consistency level of each bucket."""

    def __init__(
        self,
        host: Host,
        ring: LocalRing,
        places: Callable[[], Sequence[ClientEndpoint]],
        levels: Callable[[], Mapping[bytes, Level]],
    ) -> None:
        self._host, self._ring, self._places, self._levels = host, ring, places, levels

    def replication(self) -> Lines:
        """The section `replication`."""
        host = self._host
        # Every node accepts writes, and Redis clients send writes only to a master.
        lines: Lines = {"role": "master", "connected_slaves": 0, "region": host.config.region, "node": host.config.node}
        lines["master_repl_offset"] = 0  # as in ROLE: each node has its own log, so offsets cannot be compared
        lines |= _leadership(self._ring.leadership())
        if left_out := self._ring.left_out():
            lines["residency_warning"] = " ".join(left_out.split())
        status = host.status()
        lines |= {name: value for name, value in status.get("replication", {}).items() if name.startswith("clock_")}
        for number, peer in enumerate(status["peers"]):
            lines[f"peer{number}"] = ",".join(
                f"{name}={peer[name]}"
                for name in ("region", "node", "connected", "lag_seconds", "lag_changes")
                if peer.get(name) is not None
            )
        return lines

    def nodes(self) -> Mapping[str, object]:
        """The section `nodes`. What clients learn from it is in docs/reference/redis.md."""
        config, places = self._host.config, self._places()
        return {**place_lines(config.region, config.node, places), **self._routes(places)}

    def _routes(self, places: Sequence[ClientEndpoint]) -> Lines:
        """What a client needs to send commands straight to their leaders."""
        config, leadership = self._host.config, self._ring.leadership()
        stores = leadership.stores
        if not leadership.active or len(stores) < 2:
            return {}
        lines: Lines = {
            "store": f"{stores[leadership.node]:012x}",
            "partitions": leadership.partitions,
            "consistency": Level.parse(config.consistency).name,
        }
        if rule := self._ring.placement.encode():
            lines["placement"] = rule.hex()
        for number, (prefix, level) in enumerate(sorted(self._levels().items())):
            lines[f"bucket{number}"] = f"prefix={prefix.hex()},consistency={level.name}"
        addresses = {place.node: place.address for place in places if place.region == config.region}
        leaders = sorted(each for each in leadership.leaders.items() if each[0] in addresses and each[0] in stores)
        for number, (node, mask) in enumerate(leaders):
            lines[f"leader{number}"] = (
                f"node={node},address={addresses[node]},store={stores[node]:012x},partitions={mask:#x}"
            )
        return lines


def _leadership(leadership: Leadership) -> Lines:
    part = "leader" if leadership.shown.leading else "follower" if leadership.active else "none"
    # No name may end in "role": some clients search the whole text for "role:".
    lines: Lines = {"leadership": part}
    if (leader := leadership.sole_leader) is not None:
        lines["leader"] = leader
    return lines | leadership.statistics()


def _cpu() -> Lines:
    lines: Lines = {}
    for suffix, who in ("", resource.RUSAGE_SELF), ("_children", resource.RUSAGE_CHILDREN):
        usage = resource.getrusage(who)
        lines |= {f"used_cpu_sys{suffix}": f"{usage.ru_stime:.6f}", f"used_cpu_user{suffix}": f"{usage.ru_utime:.6f}"}
    return lines


def _everwrite(host: Host) -> Lines:
    return {f"store_{name}": value for name, value in host.store.statistics().items()}


SECTIONS = (
    "server", "clients", "memory", "persistence", "stats", "replication", "nodes", "cpu", "modules", "commandstats",
    "errorstats", "latencystats", "cluster", "keyspace", "everwrite",
)  # fmt: skip
BUILT_IN_MODULES = [{"name": name, "ver": version, "path": "", "args": []} for name, version in MODULES.items()]
_MODULE_LINES = "".join(
    f"module:name={each['name']},ver={each['ver']},api=1,filters=0,usedby=[],using=[],options=[]\r\n"
    for each in BUILT_IN_MODULES
)
_DEFAULT = {*SECTIONS} - {"commandstats", "latencystats", "everwrite", "nodes"}
# Many clients send a plain INFO on each new connection. Only these of its sections are computed each time.
_CURRENT = {"clients", "stats", "errorstats", "keyspace"}


@lru_cache(maxsize=64)
def _template_of(section: str, names: tuple[str, ...]) -> str:
    """A section's text, with `%s` for the value of each field."""
    lines = "".join(f"{name.replace('%', '%%')}:%s\r\n" for name in names)
    return f"# {'CPU' if section == 'cpu' else section.capitalize()}\r\n{_MODULE_LINES * (section == 'modules')}{lines}"


class Info:
    """Writes INFO's reply. `fields` has, by section, functions that give further fields."""

    def __init__(self, host: Host) -> None:
        self._host, self.totals = host, Totals(host)
        self._figures: Mapping[str, Any] = {}  # the frontend's, for this reply
        self.fields: dict[str, list[Callable[[], Mapping[str, object]]]] = {
            **{name: [] for name in SECTIONS},
            "server": [partial(_server, host)],
            "clients": [lambda: _clients(self._figures)],
            "memory": [partial(_memory, host)],
            "persistence": [partial(_persistence, host)],
            "stats": [lambda: self.totals.fields(self._figures)],
            "cpu": [_cpu],
            "cluster": [lambda: {"cluster_enabled": 0}],
            "everwrite": [partial(_everwrite, host)],
        }
        self._samples: dict[tuple[object, ...], str] = {}  # by section, loading, and the values of `own` fields
        self._sampled_at = -math.inf

    def text(self, wanted: Sequence[str], own: Mapping[str, Callable[[], Mapping[str, object]]]) -> str:
        """The sections in `wanted` (any case; none: the usual ones; "all" and "everything": all), with `own` fields.

        Unknown sections are left out, as in Redis. Without `wanted`, some sections are up to `SAMPLE_SECONDS` old.
        """
        names = {name.lower() for name in wanted} or _DEFAULT
        if names & {"all", "everything"}:
            names = {*SECTIONS}
        elif "default" in names:
            names = names | _DEFAULT
        self._figures, loading, parts = self._host.frontend.statistics(), self._host.frontend.loading, []
        if time.monotonic() >= self._sampled_at + SAMPLE_SECONDS:
            self._samples, self._sampled_at = {}, time.monotonic()
        for name in filter(names.__contains__, SECTIONS):
            given = own.get(name, dict)()
            if wanted or name in _CURRENT:
                text = self._section(name, given)
            elif not (text := self._samples.get(key := (name, loading, *given.values()), "")):
                text = self._samples[key] = self._section(name, given)
            parts.append(text)
        return "\r\n".join(parts)

    def drop_samples(self) -> None:
        """Make the next reply current."""
        self._sampled_at = -math.inf

    def _section(self, name: str, own: Mapping[str, object]) -> str:
        fields: Lines = {}
        for extend in self.fields[name]:
            fields |= extend()
        fields |= own
        return _template_of(name, tuple(fields)) % tuple(fields.values())
