"""The subcommands of MEMORY that concern the node rather than a key."""

from typing import TYPE_CHECKING

from everwrite.server.commands.resp.arguments import OK
from everwrite.server.commands.resp.resp import Verbatim
from everwrite.server.services.admin.info import Info

if TYPE_CHECKING:
    from everwrite.server.services.admin.host import Handlers, Host

__all__ = ["memory_commands"]


def memory_commands(host: Host) -> Handlers:
    """The handlers for `Control`."""
    return {
        "memory|doctor": lambda client, args: Verbatim(_diagnosis(host)),
        "memory|malloc-stats": lambda client, args: Verbatim("Stats not supported for the current allocator"),
        "memory|purge": lambda client, args: OK,
        "memory|stats": lambda client, args: _statistics(host),
    }


def _statistics(host: Host) -> dict[str, object]:
    info = dict(line.split(":", 1) for line in Info(host).text(["memory"], {}).splitlines() if ":" in line)
    used, peak = int(info["used_memory"]), int(info["used_memory_peak"])
    return {
        "peak.allocated": peak,
        "total.allocated": used,
        "replication.backlog": 0,
        "clients.slaves": 0,
        "clients.normal": sum(sum(client.buffer_bytes) for client in host.frontend.clients()),
        "keys.count": host.store.key_count(),
        # Keys are on disk, so all memory counts as overhead.
        "overhead.total": used,
        "keys.bytes-per-key": 0,
        "dataset.bytes": 0,
        "dataset.percentage": 0.0,
        "peak.percentage": 100 * used / max(peak, used, 1),
        "fragmentation": float(info["mem_fragmentation_ratio"]),
        "fragmentation.bytes": int(info["used_memory_rss"]) - used,
    }


def _diagnosis(host: Host) -> str:
    figures = _statistics(host)
    return (
        f"The node uses {figures['total.allocated']} bytes of memory (peak {figures['peak.allocated']}), of which "
        f"{figures['clients.normal']} are client buffers. Keys are stored on disk; the sizes of the "
        "memtables and the block cache bound the memory for data.\n"
    )
