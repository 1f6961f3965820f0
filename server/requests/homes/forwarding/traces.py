"""Keeps another region's scripts and transactions from undeclared keys that they may not use at their home."""

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from everwrite.crdt.key_filter import KeyFilter
    from everwrite.crdt.key_map import KeyMap
    from everwrite.server.replication.protocol.residency import Residency
    from everwrite.server.requests.homes.forwarding.messages import Origin

__all__ = ["Trace", "trace_for"]

CROSSES_REGIONS: Final = b"-CROSSSLOT a script at its home region cannot write a regional key; nothing was done\r\n"
BARRED: Final = b"-RESIDENCY the command uses keys that the client's region may not store; nothing was done\r\n"


@dataclass(slots=True)
class Trace:
    """A *trace*, which the reactor calls with each key that a command uses. `error` is the reply if it refuses one."""

    key_map: KeyMap
    foreign: Container[int]  # the instances that only the client's region may write
    withheld: Sequence[KeyFilter]  # the keys that each region on the reply's way may not get
    error: bytes = b""

    def __call__(self, used: bytes | int, writes: bool) -> bool:
        """Judge the use of a key, or of all keys of the database with this id. Returns whether the run can stand."""
        if any(not isinstance(used, bytes) or used in each for each in self.withheld):
            self.error = BARRED
        elif writes and isinstance(used, bytes) and self.key_map.instance_of(used) in self.foreign:
            self.error = self.error or CROSSES_REGIONS
        return not self.error


def trace_for(origin: Origin, key_map: KeyMap, residency: Residency) -> Trace | None:
    """The trace for commands from the region that `origin` describes; None if they may use any key."""
    foreign = {*origin.selectable}.difference([0], origin.writable, map(key_map.view, key_map.ids))
    withheld = [*filter(None, map(residency.withheld, origin.regions))] if residency.active else []
    return Trace(key_map, foreign, withheld) if foreign or withheld else None
