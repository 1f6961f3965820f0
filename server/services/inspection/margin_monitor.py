"""Measures how close a node is to its limits: CPU, descriptors, connections, quorums, certificates and clocks."""

import os
import resource
import time
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import trio

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.common.util.fair_shares import host_of
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.services.inspection.backlogs import Backlogs
from everwrite.server.services.inspection.cluster_status import Margins
from everwrite.server.services.inspection.monitor import SAMPLE_SECONDS, WINDOW_SAMPLES
from everwrite.server.services.inspection.node_checks import (
    COLLECTION_MINUTES_MAX,
    CONNECTIONS_RATIO_MAX,
    LEASES_MINUTES,
    RECENT_MINUTES,
)
from everwrite.util.resources import out_of_descriptors

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from everwrite.api.database import Database
    from everwrite.server.common.settings.client_tls import ClientTls
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.control.rings.ring_host import LocalRing
    from everwrite.server.replication.protocol.clock_watch import ClockWatch
    from everwrite.server.replication.protocol.receiver import Receiver
    from everwrite.server.replication.replicator.replication import Replicator
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.search.serving.service import Search
    from everwrite.server.services.inspection.monitor import Monitor

__all__ = ["MarginMonitor"]

MINUTES_KEPT: Final = max(RECENT_MINUTES, LEASES_MINUTES, COLLECTION_MINUTES_MAX)
FAILED_INDEXES_MAX: Final = 10


class MeasuredParts(Protocol):
    """The parts of a node that have limits."""

    config: NodeConfig
    store: Database
    replicator: Replicator
    frontend: Frontend
    coordination: Coordination
    ring: LocalRing
    health: HealthAgent
    monitor: Monitor
    search: Search

    @property
    def status(self) -> Callable[[], Mapping[str, Any]]: ...


class _Pause(Protocol):
    paused_by: str


class _Cpu(NamedTuple):
    """Seconds so far: by the clock, of all threads, and of the event loop running and waiting for a CPU."""

    at: float
    process: float
    running: float
    waiting: float


class _Totals(NamedTuple):
    replies: int
    errors: Counter[str]
    write_timeouts: int
    shed: int
    leases_lost: int
    collection_lacking: int


def _cpu_now() -> _Cpu:
    """Call it on the thread of the event loop."""
    waiting = 0.0
    with suppress(OSError, IndexError):
        waiting = int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    return _Cpu(time.monotonic(), time.process_time(), time.thread_time(), waiting)


def _descriptors() -> tuple[int, int]:
    """How many files the process has open and may have; 0 for what is unknown."""
    limit, folder = max(resource.getrlimit(resource.RLIMIT_NOFILE)[0], 0), Path("/proc/self/fd")
    try:
        # Since Linux 6.2 the size is the count.
        return folder.stat().st_size or sum(1 for _ in folder.iterdir()), limit
    except OSError as error:
        return limit if out_of_descriptors(error) else 0, limit


class MarginMonitor:
    """Keeps a minute of CPU times and `MINUTES_KEPT` of counters. Use it on the thread of the event loop."""

    def __init__(self, node: MeasuredParts, clock: ClockWatch, tls: ClientTls | None, pause: _Pause) -> None:
        self._node, self._clock, self._tls, self._pause = node, clock, tls, pause
        self.backlogs = Backlogs(node.config, node.store, node.replicator, trio.current_time())
        self._cpu = deque([_cpu_now()], maxlen=WINDOW_SAMPLES + 1)
        self._minutes = deque([_Totals(0, Counter(), 0, 0, 0, 0)], maxlen=MINUTES_KEPT + 1)
        self._samples = 0

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            await next_beat(SAMPLE_SECONDS)
            self.sample()

    def sample(self) -> None:
        """Advance the windows by `SAMPLE_SECONDS`."""
        self._cpu.append(_cpu_now())
        self.backlogs.sample(trio.current_time())
        self._samples += 1
        if self._samples % WINDOW_SAMPLES == 0:
            self._minutes.append(self._totals(self._node.frontend.statistics(), self._node.status()["replication"]))

    def margins(self) -> Margins:
        """The current figures."""
        node, config = self._node, self._node.config
        clients, figures = node.frontend.statistics(), node.status()["replication"]
        totals, recent = self._totals(clients, figures), self._minutes_ago(RECENT_MINUTES)
        seconds, process, running, waiting = (now - then for now, then in zip(_cpu_now(), self._cpu[0], strict=True))
        lacking = [each.collection_lacking for each in (*self._minutes, totals)][-COLLECTION_MINUTES_MAX - 1 :]
        report, _ = node.health.health.last_report(config.region, config.node)
        (spare, absent), (descriptors, descriptors_max) = self._spare_replicas(), _descriptors()
        is_crowded = clients["connected_clients"] > CONNECTIONS_RATIO_MAX * clients["clients_max"]
        hosts = Counter(host_of(client.address) for client in (node.frontend.clients() if is_crowded else ()))
        return Margins(
            cpu_window_seconds=seconds,
            cpu_cores=process / seconds,
            loop_running=running / seconds,
            loop_waiting=max(waiting, 0.0) / seconds,
            replies=totals.replies - recent.replies,
            errors=dict(totals.errors - recent.errors),
            write_timeouts=totals.write_timeouts - recent.write_timeouts,
            shed=totals.shed - recent.shed,
            leases_lost=totals.leases_lost - self._minutes_ago(LEASES_MINUTES).leases_lost,
            spare_replicas=spare,
            absent_replicas=absent,
            pid=os.getpid(),
            descriptors=descriptors,
            descriptors_max=descriptors_max,
            descriptors_hard_max=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            clients_max=clients["clients_max"],
            busiest_host=next(iter(hosts.most_common(1)), None),
            paused_by=self._pause.paused_by,
            paused_logs=sorted({peer.region for peer in node.replicator.peers if _is_paused(peer.receiver)}),
            fsync_seconds=report.fsync_seconds if report is not None else None,
            write_refusal=self._write_refusal(),
            collection_blocked=all(lacking),
            configuration_changeable=bool(figures.get("configuration_changeable", True)),
            certificate_expires=figures.get("certificate_expires"),
            tls_expires=self._tls.expires if self._tls is not None else None,
            clock_faults=self._clock.health_reasons(),
            clock_refuses_writes=bool(self._clock.write_refusal()),
            clocks_ahead_ms=self._clock.peers_ahead_ms(),
            clock_drift_ms_max=config.max_clock_drift_ms,
            search=node.search.statistics(),
            failed_indexes=node.search.failures()[:FAILED_INDEXES_MAX],
        )

    def _minutes_ago(self, minutes: int) -> _Totals:
        return self._minutes[max(len(self._minutes) - 1 - minutes, 0)]

    def _totals(self, clients: Mapping[str, Any], figures: Mapping[str, int]) -> _Totals:
        return _Totals(
            *self._node.monitor.totals(),
            clients["write_timeouts"],
            clients["commands_overdue"] + figures["requests_refused_total"],
            self._node.ring.leadership().statistics()["leases_lost"],
            figures["collection_lacking"],
        )

    def _spare_replicas(self) -> tuple[int, list[str]]:
        """The further failures that the weakest replica set survives, and the replicas that are absent from any."""
        ring, region = self._node.replicator.membership.ring, self._node.coordination.region
        if ring is None:
            return 0, []
        alive = {name for name, living in zip(region.members, region.alive, strict=True) if living}
        sets = {frozenset(ring.read_set(partition)) for partition in range(ring.partitions)}
        spare = min(len(each & alive) - Level.LOCAL_QUORUM.required(len(each)) for each in sets)
        return spare, sorted(frozenset[str]().union(*sets) - alive)

    def _write_refusal(self) -> str:
        store = self._node.store
        if (error := store.read_only_because) is not None:
            return str(error)
        if store.disk.replicas_full:
            return "too many of its replicas have a full disk"
        return "it lacks disk space" if store.statistics()["read_only"] else ""


def _is_paused(receiver: Receiver | None) -> bool:
    waits = (State.PULLING, State.RESYNC_BLOCKED)
    return receiver is not None and (receiver.dependency is not None or receiver.session.state in waits)
