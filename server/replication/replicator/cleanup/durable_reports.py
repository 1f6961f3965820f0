"""Chooses the members' reports for garbage collection. Sans-I/O.

A report counts once it is durable on this node. A store keeps only each member's newest report, and under load one of
those is nearly always waiting for an fsync, so earlier ones are remembered here.
"""

from collections.abc import Mapping

from everwrite.crdt.clock import covers
from everwrite.crdt.stability import InStreamReport

__all__ = ["DurableReports"]


class DurableReports:
    """Keeps each member's last durable report, and the next one to become durable."""

    def __init__(self) -> None:
        self._kept: dict[int, list[InStreamReport]] = {}

    def choose(
        self, newest: Mapping[int, InStreamReport], applied: Mapping[int, int], durable: Mapping[int, int]
    ) -> dict[int, InStreamReport]:
        """The latest durable reports, by store id, given the `newest` ones and this node's version vectors.

        An earlier report is used only if the newest one is applied, is of the same incarnation and covers it.
        """
        before, self._kept, chosen = self._kept, {}, {}
        for member, last in newest.items():
            if applied.get(last.origin, 0) < last.timestamp:
                continue
            reports = [*before.get(member, ()), last]
            reports = [each for each in reports if each.origin == last.origin and covers(last.applied, each.applied)]
            synced = [each for each in reports if each.timestamp <= durable.get(last.origin, 0)]
            pending = reports[len(synced) :]
            self._kept[member] = synced[-1:] + pending[:1]
            if synced:
                chosen[member] = synced[-1]
        return chosen
