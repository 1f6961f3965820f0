"""Nodes that also run the server's `Failover` subsystem: health, readiness, the conditions for leading, the witness."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio

from everwrite.server.control.region_health import health_agent
from everwrite.server.control.region_health.health import Finding
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.runtime.subsystems import failover, routing
from tests.simulation.harness import witness
from tests.simulation.harness.cluster import ClusterNode, ClusterPath
from tests.simulation.harness.disks import Disk


class SoundDisk:
    """In place of `DiskProbe`, which times real files on a thread."""

    def __init__(self, *_: object) -> None:
        self.run = trio.sleep_forever

    def fsync_seconds(self) -> float:
        return 0.001

    def finding(self) -> tuple[Finding, str]:
        return Finding.WELL, ""


class FailoverPath(ClusterPath):
    """It is also the node's `Lifecycle`. Clocks and table files are always sound."""

    state = "ready"
    access = SimpleNamespace(later=None)

    def __init__(self, node: FailoverNode) -> None:
        with patch.object(routing, "WitnessLink", partial(witness.SimulatedWitnessLink, node, node.scenario.witness)):
            super().__init__(node)

    def _assemble_regions(self, core: Any, messaging: Any) -> Any:
        multi_node, files = super()._assemble_regions(core, messaging), self._node.files
        core.clock = SimpleNamespace(health_reasons=list, ready_reasons=list, write_refusal=str)
        core.healer.watchers, core.healer.damaged = [], False
        with (
            patch.object(failover, "RingFile", lambda _folder, name: files[name]),
            patch.object(failover, "Failing"),  # an operator's failover, which keeps real files
            patch.object(health_agent, "DiskProbe", SoundDisk),
        ):
            self.failover = failover.Failover(self, core, self, messaging, self.routing, multi_node, self.regions)
        for part in (self.failover, self.failover.health, self.failover.full_disks, self.failover.witness):
            self._inputs.append(partial(self._loop.start_soon, part.run))
        return multi_node

    def ready_reasons(self) -> list[str]:
        return self.failover.ready_reasons()

    def is_ready(self) -> bool:
        """As `ready_reasons`, from outside the process."""
        found: list[list[str]] = []
        self.run(lambda: found.append(self.ready_reasons()))
        return found == [[]]

    def catch_up(self) -> bool:
        begun = self._replicator.filling.catch_up()
        self.perform(self._replicator.part_changed(self._node.steady))
        return begun

    def review_leases(self) -> None:
        self._replicator.leases.wake(self._node.steady)
        self.perform(self._replicator.part_changed(self._node.steady))


class FailoverNode(ClusterNode):
    """It has the server's timeouts. Its scenario has a `witness`, which may be None."""

    path: FailoverPath

    def __init__(self, scenario: Any, disk: Disk, region: str) -> None:
        super().__init__(scenario, disk, region)
        self.settings = replace(ReplicationSettings(), max_clock_drift_ms=self.settings.max_clock_drift_ms)
        if scenario.witness is not None:
            self.options = {"witness": witness.SETTING, "certs": SimpleNamespace()}

    def begin(self) -> None:
        self.path = FailoverPath(self)
        self.world.after(0.0, self.path.run)
