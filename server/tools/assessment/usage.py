"""How the application uses a running server: its commands, load, settings and users. Nothing here reads keys."""

import re
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from everwrite.client.replies import ErrorReply
from everwrite.server.commands.handlers.command_table import BY_NAME
from everwrite.server.tools.transfer.connection import Connection, parse_info
from everwrite.server.tools.transfer.report import Report

__all__ = ["Load", "Usage", "observe"]

# Asked for by name, so that no password is read.
PARAMETERS: Final = (
    "maxmemory", "maxmemory-policy", "appendonly", "appendfsync", "save", "notify-keyspace-events", "timeout",
    "lua-time-limit", "maxclients", "min-slaves-to-write", "client-output-buffer-limit", "tracking-table-max-keys",
    "unixsocket", "tls-port", "tls-auth-clients", "proto-max-bulk-len",
)  # fmt: skip
# Between Redis servers, or sent by this module.
_NO_LOAD: Final = ("info", "replconf", "psync", "sync")
_READ_REQUEST_BYTES: Final = 45


@dataclass
class Load:
    """Rates per second. `write_bytes` is of the requests, and None if it is unknown."""

    reads: float = 0
    writes: float = 0
    write_bytes: float | None = None
    command_seconds: float = 0


@dataclass
class Usage:
    """The sums over a source's servers. `calls` count from their start; `users` are the lines of ACL LIST."""

    calls: Counter[str] = field(default_factory=Counter)
    load: Load | None = None
    parameters: dict[str, str] = field(default_factory=dict)
    users: list[bytes] = field(default_factory=list)
    modules: list[str] = field(default_factory=list)
    clients: int = 0
    dataset_bytes: int = 0
    shards: int = 1
    is_cluster: bool = False


def observe(servers: Sequence[Connection], seconds: int, report: Report) -> Usage:
    """Read the usage, and measure the load for `seconds`; with 0, take the average since the servers' start.

    It must come before any other reads, which would count as the application's.
    """
    first = servers[0]
    usage = Usage(shards=len(servers), is_cluster=first.in_cluster_mode)
    before = [_statistics(each, report) for each in servers]
    if all(before):
        report.begin("measuring the load")
        time.sleep(seconds)
        after = [_statistics(each, report) for each in servers] if seconds else before
        usage.load = load = Load(write_bytes=0)
        for old, new in zip(before, after, strict=True):
            uptime = max(_number(new, "uptime_in_seconds"), 1)
            _add_load(load, old if seconds else {}, new, seconds or uptime)
            usage.calls.update({name: calls for name, (calls, _) in _commands(new).items() if calls})
            usage.clients += _number(new, "connected_clients")
            usage.dataset_bytes += _number(new, "used_memory_dataset")
        report.warn(
            f"peak load: CPU and traffic follow {f'the {seconds} s that were watched' if seconds else 'the average'}; "
            "assess at the busiest time, or give --reads and --writes"
        )
    if first.info(b"replication").get("role") == "slave":
        report.warn("the source is a replica, which does not see the reads, scripts and channels of its primary")
    usage.parameters = _parameters(first, before[0], report)
    usage.modules = re.findall(r"(?m)^module:name=([^,\r]+)", _text(first.pipeline([(b"INFO", b"modules")])[0]))
    [users] = first.pipeline([(b"ACL", b"LIST")])
    if isinstance(users, ErrorReply):
        report.warn(f"users were left out: {users}")
    else:
        usage.users = users
    return usage


def _statistics(server: Connection, report: Report) -> dict[str, str]:
    [reply] = server.pipeline([(b"INFO", b"all")])
    if isinstance(reply, ErrorReply):
        report.warn(f"commands, load and cluster mode were left out: {reply}")
    elif b"cmdstat_" not in reply:
        report.warn("commands and load were left out: the server's INFO has no commandstats")
        return {}
    return parse_info(reply)


def _commands(info: dict[str, str]) -> dict[str, tuple[int, int]]:
    """The calls of each command, and their microseconds."""
    return {
        name.removeprefix("cmdstat_").lower(): (int(found[1]), int(found[2]))
        for name, text in info.items()
        if name.startswith("cmdstat_") and (found := re.match(r"calls=(\d+),usec=(\d+)", text))
    }


def _add_load(load: Load, old: dict[str, str], new: dict[str, str], seconds: float) -> None:
    def rate(name: str) -> float:
        return max(_number(new, name) - _number(old, name), 0) / seconds

    earlier, reads, writes = _commands(old), 0.0, 0.0
    for name, (calls, microseconds) in _commands(new).items():
        calls_before, microseconds_before = earlier.get(name, (0, 0))
        if name in _NO_LOAD or calls <= calls_before:
            continue
        # The commands of a script are counted by themselves.
        if name in BY_NAME and "write" in BY_NAME[name].flags:
            writes += (calls - calls_before) / seconds
        else:
            reads += (calls - calls_before) / seconds
        load.command_seconds += max(microseconds - microseconds_before, 0) / 1e6 / seconds
    # The replication offset is exact, but it stands still without a backlog, and outlasts restarts.
    written = rate("master_repl_offset") if old else 0
    written = written or max(rate("total_net_input_bytes") - reads * _READ_REQUEST_BYTES, writes * _READ_REQUEST_BYTES)
    load.reads, load.writes = load.reads + reads, load.writes + writes
    load.write_bytes = (load.write_bytes or 0) + written * bool(writes)


def _parameters(server: Connection, info: dict[str, str], report: Report) -> dict[str, str]:
    # Managed services forbid CONFIG, but show the memory limit.
    found = {name: info[shown] for name in PARAMETERS[:2] if (shown := name.replace("-", "_")) in info}
    for name in PARAMETERS:
        [reply] = server.pipeline([(b"CONFIG", b"GET", name.encode())])
        if isinstance(reply, ErrorReply):
            report.warn(f"settings were left out: {reply}")
            break
        if reply:
            found[name] = _text(reply[1])
    return found


def _number(info: dict[str, str], name: str) -> int:
    return int(text) if (text := info.get(name, "")).isdecimal() else 0


def _text(reply: object) -> str:
    return reply.decode(errors="replace") if isinstance(reply, bytes) else ""
