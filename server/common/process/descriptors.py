"""The file descriptor budget of a node: clients get only what storage and peers do not need."""

import fcntl
import logging
import os
import resource
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

__all__ = ["ClientBudget", "client_budget", "grow_descriptor_table", "raise_descriptor_limit"]

logger = logging.getLogger("everwrite.node")

# Not the hard limit, which may be 2**30: child processes inherit it, and some close every possible descriptor.
SOFT_LIMIT_WANTED: Final = 65536
REDIS_CLIENTS_MAX: Final = 10_000
HTTP_CONNECTIONS_MAX: Final = 512
# Tables, WAL segments, compactions, backups and the conflict journal.
STORAGE_RESERVE: Final = 128
STORAGE_RESERVE_MAX: Final = 512
# Listeners, pollers, TLS handshakes, alerts, etcd and the pipes of conflict handlers.
PROCESS_RESERVE: Final = 112
# Four connections and two WAL readers. The ring may add peers that the configuration does not name.
PEER_RESERVE: Final = 6
PEERS_ASSUMED: Final = 16
# HTTP connections over the limit, which are told so or served a health check.
HTTP_OVERFLOW: Final = 64
# Room for all of the above, in 128 KiB of the kernel's memory.
TABLE_DESCRIPTORS: Final = 16384


@dataclass(frozen=True, slots=True)
class ClientBudget:
    """How many clients a node serves. `http_sockets` also counts HTTP connections that are being refused."""

    redis_clients: int
    http_connections: int
    http_sockets: int


def raise_descriptor_limit() -> int:
    """Raise the soft limit on open files towards the hard limit, and return it. It is never lowered."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = SOFT_LIMIT_WANTED if hard == resource.RLIM_INFINITY else min(hard, SOFT_LIMIT_WANTED)
    if soft == resource.RLIM_INFINITY:
        return SOFT_LIMIT_WANTED
    if soft < wanted:
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return wanted
    return soft


def grow_descriptor_table(limit: int) -> None:
    """Size the kernel's table of descriptors once, before clients connect.

    Linux doubles it on demand. In a process with threads, each doubling blocks `accept` for 10 ms or more.
    """
    with suppress(OSError), Path(os.devnull).open("rb") as file:
        os.close(fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, min(limit, TABLE_DESCRIPTORS) - 1))


def client_budget(limit: int, *, peers: int, other: int = 0) -> ClientBudget:
    """Divide `limit` descriptors, and log a warning if that lowers the usual client limits.

    `peers` is the number of configured peers, `other` the most connections that further listeners accept.
    """
    # Tables take up to a sixteenth of the limit, and a backup opens them again. A high limit has that to spare.
    storage = min(max(STORAGE_RESERVE, limit // 8), STORAGE_RESERVE_MAX)
    reserved = storage + PROCESS_RESERVE + PEER_RESERVE * max(peers, PEERS_ASSUMED) + other
    # Under a tiny limit the reserve shrinks too, or the node would serve nobody.
    available = max(limit - reserved, limit // 4, 8)
    # Requests of clients that have left keep their sockets until they end, hence twice.
    http_sockets = min(2 * (HTTP_CONNECTIONS_MAX + HTTP_OVERFLOW), available // 3)
    http_connections = min(HTTP_CONNECTIONS_MAX, max(http_sockets - HTTP_OVERFLOW, http_sockets // 2))
    budget = ClientBudget(min(REDIS_CLIENTS_MAX, available - http_sockets), http_connections, http_sockets)
    if budget.redis_clients < REDIS_CLIENTS_MAX:
        logger.warning(
            "the limit of %d open files leaves room for %d Redis clients and %d HTTP connections; raise the hard limit "
            "(ulimit -Hn, LimitNOFILE) to %d or more [event=descriptor_limit]",
            limit,
            budget.redis_clients,
            budget.http_connections,
            reserved - storage + STORAGE_RESERVE_MAX + REDIS_CLIENTS_MAX + 2 * (HTTP_CONNECTIONS_MAX + HTTP_OVERFLOW),
        )
    return budget
