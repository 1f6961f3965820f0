"""Repairs the tables of a node that the damage has stopped, or keeps from starting."""

from __future__ import annotations

import trio

from everwrite.errors import CorruptionError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.integrity.table_repair import TableRepair
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.healing.fetching import RepairRun
from everwrite.server.control.healing.healer import HealingRecord, TableFaults
from everwrite.server.replication.protocol.features import Feature, was_active
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.replicator.refetch import held_leaves

__all__ = ["ClosedStoreRepair"]


class ClosedStoreRepair:
    """Decides whether a node starts again after an error, and repairs its tables first."""

    def __init__(self, config: NodeConfig) -> None:
        self.record = HealingRecord()
        self._config, self._faults = config, TableFaults(config.data)
        self._unrepaired_at = -1  # `repaired_files` when the node last started with damage

    async def recover(self, error: Exception) -> bool:
        """Whether `error` comes from damaged tables, and the node should start again. Its store must be closed.

        Without a good copy the node starts once more, to serve its other keys. If that fails too, this waits for a
        copy. Raises `CorruptionError` if there is no peer to wait for.
        """
        missing = isinstance(error, CorruptionError) and error.path.endswith(".table")
        if not (self._faults.take() or missing) or ExceptionGroup("", [error]).subgroup(StorageError) is None:
            return False
        config, stored = self._config, RingFile(self._config.data, "ring").load()
        rings = {ring.region: ring for ring in decode_rings(stored)} if stored else {}
        held = held_leaves(rings.get(config.region), config.node)
        addresses: dict[tuple[str, str | None], str] = {
            (region, name): ring.nodes[name].address for region, ring in rings.items() for name in ring.data_nodes()
        }
        addresses |= {(peer.region, peer.node): peer.address for peer in config.peers}
        addresses.pop((config.region, config.node), None)
        usable = config.certs is not None and was_active(RingFile(config.data, "features"), Feature.REFETCH)
        sources = [PeerAddress(*name, address) for name, address in addresses.items() if address and usable]

        def begin() -> TableRepair:
            drift_ms = config.max_clock_drift_ms
            return TableRepair(PosixFiles(), str(config.data), held=lambda: held, max_clock_drift_ms=drift_ms)

        async def stalled(problem: str, seconds: float) -> bool:
            if self._unrepaired_at != self.record.repaired_files:
                self._unrepaired_at = self.record.repaired_files
                return False
            if not sources:
                raise _NoCopy(problem)
            await trio.sleep(seconds)
            return True

        try:
            repaired = await RepairRun(config, begin, lambda: sources, stalled).run()
        except _NoCopy as problem:
            raise CorruptionError(str(problem), path=str(config.data / "tables")) from None
        self._faults.take()
        self.record.repaired_files += len(repaired or ())
        return repaired != []


class _NoCopy(Exception):
    """Not a `StorageError`, which a repair would retry."""
