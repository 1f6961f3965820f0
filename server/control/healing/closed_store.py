"""Repairs the store of a node that damage has stopped, or keeps from starting."""

import logging
import math
from collections import deque
from typing import Final

import trio

from everwrite.errors import CorruptionError, FormatError, LogCutError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.integrity.newer_files import refuse_newer_files
from everwrite.integrity.table_repair import TableRepair
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.control.healing.fetching import RepairRun, ask_peer
from everwrite.server.control.healing.healer import HealingRecord, TableFaults
from everwrite.server.control.healing.quarantine import Quarantine, needs_new_store
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.replicator.repair.refetch import (
    ask_to_rebuild,
    held_leaves,
)

__all__ = ["ASK_AGAIN_SECONDS", "REBUILD_AFTER_SECONDS", "ClosedStoreRepair"]

logger = logging.getLogger("everwrite.healing")

ASK_AGAIN_SECONDS: Final = 1.0
# Complete replicas that still have no good copy by then lack something that only this node's log could have brought.
REBUILD_AFTER_SECONDS: Final = 30.0
NEXT_STEP: Final = "restart on the result of `everwrite doctor DIRECTORY --salvage NEW`, or on an empty directory"
ALONE: Final = (
    "no other node of its region has a copy. Move the data directory aside and start the node again: "
    "it bootstraps from the other regions. `everwrite doctor DIRECTORY --salvage NEW` recovers the writes that had "
    "not reached them"
)


class ClosedStoreRepair:
    """Decides whether a node starts again after an error, and repairs its store first."""

    def __init__(self, config: NodeConfig) -> None:
        self.record = HealingRecord()
        self._config, self._faults = config, TableFaults(config.data)
        self._failed_to_open = False  # at the last start
        self._reopened_for = ""  # the damage that last stopped the running node
        self._unrepaired_at = -1  # `repaired_files` when the node last started with damage

    async def recover(self, error: Exception, *, opened: bool) -> bool:
        """Whether `error` comes from damage, and the node should start again. Its store must be closed.

        `opened`: the error came after the store had opened. Without a good copy of a table the node starts once more,
        to serve its other keys. If that fails too, this waits for a copy, or until the region can do without the
        store. Raises `CorruptionError` if there is no peer to wait for, and `FormatError` for a newer store.
        """
        if isinstance(error, FormatError):
            return False
        if isinstance(error, StorageError) and not opened:
            # A newer release may have moved or dropped the file that seems to be damaged.
            await trio.to_thread.run_sync(refuse_newer_files, PosixFiles(), str(self._config.data))
        again, self._failed_to_open = self._failed_to_open, not opened and needs_new_store(self._config.data, error)
        if self._failed_to_open:
            return await self._replace_store(error, again=again)
        if opened and (damage := self._damage_behind(error)) and damage != self._reopened_for:
            # Recovery cuts the damage off, or refuses the store.
            logger.error("the node cannot go on: %s [event=log_damaged]", damage)
            self._reopened_for = damage
            return True
        missing = isinstance(error, CorruptionError) and error.path.endswith(".table")
        if not (self._faults.take() or missing) or ExceptionGroup("", [error]).subgroup(StorageError) is None:
            return False
        config, sources = self._config, self._sources()
        held = held_leaves(self._rings().get(config.region), config.node)

        attempts: deque[TableRepair] = deque(maxlen=1)
        rebuild_at = math.inf

        def begin() -> TableRepair:
            drift_ms = config.max_clock_drift_ms
            attempts.append(TableRepair(PosixFiles(), str(config.data), held=lambda: held, max_clock_drift_ms=drift_ms))
            return attempts[-1]

        async def stalled(problem: str, seconds: float) -> bool:
            nonlocal rebuild_at
            if self._unrepaired_at != self.record.repaired_files:
                self._unrepaired_at = self.record.repaired_files
                return False
            if run.log_too_short and await self._is_dispensable():
                rebuild_at = min(rebuild_at, trio.current_time() + REBUILD_AFTER_SECONDS)
            else:
                rebuild_at = math.inf
            # No peer follows the log of a node without partitions, so none may ever have a good copy.
            if not (sources and attempts[-1].holds_keys) or trio.current_time() >= rebuild_at:
                raise _NoCopy(problem)
            await trio.sleep(seconds)
            return True

        run = RepairRun(config, begin, lambda: sources, stalled)
        try:
            repaired = await run.run()
        except _NoCopy as problem:
            if sources and await self._replace_store(error, again=True):
                return True
            raise CorruptionError(str(problem), path=str(config.data / "tables")) from None
        self._faults.take()
        self.record.repaired_files += len(repaired or ())
        return repaired != []

    def _damage_behind(self, error: BaseException | None) -> str:
        """The damage outside the tables that has caused `error`; empty if none has."""
        if error is None:
            return ""
        if isinstance(error, BaseExceptionGroup):
            return next(filter(None, map(self._damage_behind, error.exceptions)), "")
        found = isinstance(error, LogCutError) or needs_new_store(self._config.data, error)
        return self._damage_behind(error.__cause__) or (str(error) if found else "")

    async def _replace_store(self, error: Exception, *, again: bool) -> bool:
        """Set the store aside once a neighbour confirms that the region has its acknowledged writes."""
        config, quarantine, logged = self._config, Quarantine(self._config.data), ""
        neighbours = self._neighbours()
        if not neighbours and self._sources():
            # Only an operator can decide to go on without the region's last acknowledged writes.
            logger.error("the store is not rebuilt, because %s [event=rebuild_refused]", ALONE)
            raise CorruptionError(f"{error}. The store is not rebuilt, because {ALONE}", path=str(config.data))
        if obstacle := quarantine.obstacle() if neighbours else "no other node of its region can be asked for a copy":
            logger.error("the store is not rebuilt, because %s: %s [event=rebuild_refused]", obstacle, NEXT_STEP)
            return False
        while refusals := await self._refusals(neighbours):
            if refusals != logged:
                logger.error(
                    "%s. It may be the last copy of some writes (%s): start the other replicas, or %s. A replica "
                    "that is gone for good must then start too, empty and under its old name and address, before it "
                    "can be replaced [event=repair_stalled]", error, logged := refusals, NEXT_STEP,
                )  # fmt: skip
            await trio.sleep(ASK_AGAIN_SECONDS)
        if logged or not again:
            # Open it once more: a read error may pass, and an operator may have restored the file meanwhile.
            await trio.sleep(0 if logged else ASK_AGAIN_SECONDS)
            return True
        await trio.to_thread.run_sync(quarantine.set_aside)
        logger.error("%s. The store is now in %s [event=store_set_aside]", error, quarantine.path)
        self.record.repaired_files += 1
        return True

    async def _is_dispensable(self) -> bool:
        """Whether `_replace_store` would succeed now."""
        neighbours = self._neighbours()
        return bool(neighbours) and not (Quarantine(self._config.data).obstacle() or await self._refusals(neighbours))

    def _neighbours(self) -> list[PeerAddress]:
        return [peer for peer in self._sources() if peer.region == self._config.region]

    async def _refusals(self, neighbours: list[PeerAddress]) -> str:
        """Why the neighbours object to a rebuild. Empty if one agrees, and none has damaged tables."""
        reasons = [await ask_peer(self._config, peer, ask_to_rebuild()) for peer in neighbours]
        if "" in reasons and RefusalText.DAMAGED_TOO not in reasons:
            return ""
        return "; ".join(f"{peer.node}: {reason}" for peer, reason in zip(neighbours, reasons, strict=True) if reason)

    def _rings(self) -> dict[str, Ring]:
        stored = RingFile(self._config.data, "ring").load()
        return {ring.region: ring for ring in decode_rings(stored)} if stored else {}

    def _sources(self) -> list[PeerAddress]:
        config, rings = self._config, self._rings()
        addresses: dict[tuple[str, str | None], str] = {
            (region, name): ring.nodes[name].address for region, ring in rings.items() for name in ring.data_nodes()
        }
        addresses |= {(peer.region, peer.node): peer.address for peer in config.peers}
        addresses.pop((config.region, config.node), None)
        usable = config.certs is not None
        return [PeerAddress(*name, address) for name, address in addresses.items() if address and usable]


class _NoCopy(Exception):
    """Not a `StorageError`, which a repair would retry."""
