"""The snapshots that a backup reads its tables from."""

import time
from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack, suppress
from typing import Final

from msgspec.structs import replace

from everwrite.errors import BackupError, EverwriteError, ServerError
from everwrite.server.services.backup.messages import Position, Snapshot
from everwrite.server.services.backup.nodes import Nodes

__all__ = ["Snapshots"]

# How long a backup waits for a bootstrapping node that is the only source of a partition.
FILL_SECONDS: Final = 10.0
FILL_POLL_SECONDS: Final = 0.25


class Snapshots:
    """Open snapshots of few nodes that cover their region, the `preferred` ones first. Raises an `EverwriteError`.

    Attributes:
        by_node: Each snapshot, with the partitions that it supplies.
        positions: That of each node before its snapshot.
    """

    def __init__(self, nodes: Nodes, preferred: Collection[str] = ()) -> None:
        self._nodes, self.layout = nodes, nodes.layout()
        self.by_node: dict[str, Snapshot] = {}
        self.positions: list[Position] = []
        with ExitStack() as opened:
            self._open(preferred, opened)
            self._opened = opened.pop_all()

    def close(self) -> None:
        """Release the snapshots."""
        self._opened.close()

    def _open(self, preferred: Collection[str], opened: ExitStack) -> None:
        """Bootstrapping nodes come last."""
        layout = self.layout
        uncovered, deadline = set(range(1 << layout.bits)), time.monotonic() + FILL_SECONDS
        candidates = {node: {*partitions} for node, partitions in layout.holdings.items()}
        failures, waits = [], Counter[str]()
        while candidates := {node: held & uncovered for node, held in candidates.items() if held & uncovered}:
            node = max(
                candidates,
                key=lambda name: (-waits[name], name in preferred, name == layout.node, len(candidates[name])),
            )
            held = candidates.pop(node)
            try:
                # Raises the node's clock above every acknowledged write, so that the cut includes them.
                position = self._nodes.synchronize(node)
                unfilled = position.coverage.unfilled
                if unfilled and (not waits[node] or time.monotonic() < deadline):
                    candidates[node], waits[node] = held, waits[node] + 1
                    time.sleep(FILL_POLL_SECONDS)
                    continue
                snapshot = self._nodes.open_snapshot(node, unfilled=unfilled)
            except ServerError as error:
                failures.append(f"; {error}")
                continue
            opened.callback(self._close_snapshot, node, snapshot)
            if partitions := uncovered.intersection(snapshot.partitions):
                self.by_node[node] = replace(snapshot, partitions=sorted(partitions))
                self.positions.append(position)
                uncovered -= partitions
        if uncovered:
            raise BackupError(
                f"no node of region {layout.region} can supply {len(uncovered)} of its {1 << layout.bits} partitions, "
                f"so nothing was backed up{''.join(failures)}"
            )

    def _close_snapshot(self, node: str, snapshot: Snapshot) -> None:
        with suppress(EverwriteError):  # the node closes it when it is idle
            self._nodes.close_snapshot(node, snapshot.id)
