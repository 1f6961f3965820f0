"""What `everwrite repair` starts: first the node's own files are healed, then its data is compared with its peers'."""

import math
from typing import Any

import trio

from everwrite.errors import EverwriteError
from everwrite.server.control.healing.healer import Healer
from everwrite.server.control.healing.scrubber import Scrubber
from everwrite.server.replication.replicator.network.transport import Transport

__all__ = ["ManualRepair"]


class ManualRepair:
    """Starts the repairs that an operator asks for, and reports on them."""

    def __init__(self, transport: Transport, healer: Healer, scrubber: Scrubber) -> None:
        self._transport, self._healer, self._scrubber = transport, healer, scrubber
        self._comparisons = transport.replicator.filling.repairs
        self._healing = trio.Event()
        self._uncompared: dict[str, bool] = {}  # the options of a repair whose comparison has not begun
        self._errors: list[str] = []
        self._number = self._repaired_before = 0

    def start(self, *, dry_run: bool, thorough: bool) -> bool:
        """Begin a repair; False while one is running. A thorough one scrubs all files first, at full speed."""
        if self._healing.is_set() or self._comparisons.running:
            return False
        self._number += 1
        self._uncompared, self._errors = {"dry_run": dry_run, "thorough": thorough}, []
        self._repaired_before = self._healer.record.repaired_files
        self._healer.poll()
        if thorough or self._healer.damaged:
            self._healing.set()
        else:
            self._compare()
        return True

    def status(self) -> dict[str, Any]:
        """`Repairs.status`, with the `repaired_files` since the start and the `damage` that is left."""
        found, damage = self._comparisons.status(), self._scrubber.problems() + self._errors
        if self._uncompared:
            state = "running" if self._healing.is_set() else "done"
            found |= {**self._uncompared, "state": state, "equal": False, "nodes": {}, "regions_left_out": []}
        repaired = self._healer.record.repaired_files - self._repaired_before
        equal = found["equal"] and not damage
        return found | {"number": self._number, "equal": equal, "repaired_files": repaired, "damage": damage}

    async def run(self) -> None:
        """Serve `start` until cancelled."""
        while True:
            await self._healing.wait()
            try:
                if self._uncompared["thorough"]:
                    await self._scrubber.scrub(math.inf)
            except EverwriteError as error:
                self._errors = [f"not all files could be checked: {error}"]
            await self._healer.attempt()
            self._healing = trio.Event()
            if not self._healer.damaged:
                self._compare()

    def _compare(self) -> None:
        self._transport.repair(**self._uncompared)
        self._uncompared = {}
