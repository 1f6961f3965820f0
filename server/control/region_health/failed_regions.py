"""Regions that an operator has declared failed, whatever the monitors find.

That is an entry of the log, so that all regions hear of it, nodes know it after a restart, and a region that was away
learns it when it is back. It holds until somebody restores the region.
"""

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from everwrite.api.database import Database

__all__ = ["Failure", "counting", "end_failure", "failures", "note_failure"]

_PREFIX: Final = b"failed/"


class Failure(msgspec.Struct, frozen=True):
    """Who has declared a region failed, when (Unix time) and why. `forced`: also if no other one serves; `over`: the
    region was restored since."""

    by: str
    at_ms: int
    reason: str = ""
    forced: bool = False
    over: bool = False

    @property
    def why(self) -> str:
        """In words."""
        return f"{self.by} has declared it failed" + (f": {self.reason}" if self.reason else "")


def failures(store: Database) -> dict[str, Failure]:
    """The regions that are declared failed."""
    found = {
        name.removeprefix(_PREFIX).decode(): msgspec.msgpack.decode(value, type=Failure)
        for name, value in store.system_items(_PREFIX)
    }
    return {region: failure for region, failure in found.items() if not failure.over}


def note_failure(store: Database, region: str, failure: Failure) -> None:
    """Declare a region failed; durable with the next commit."""
    store.system_set(_PREFIX + region.encode(), msgspec.msgpack.encode(failure))


def end_failure(store: Database, region: str) -> None:
    """The region is as the monitors find it again; durable with the next commit."""
    if (failure := failures(store).get(region)) is not None:
        note_failure(store, region, msgspec.structs.replace(failure, over=True))


def counting(declared: Mapping[str, Failure], regions: Collection[str]) -> dict[str, Failure]:
    """Those that count, of these regions: never all of them, unless that was forced.

    Two operators may have declared different regions failed in the same moment: then the later one doesn't count.
    """
    counted: dict[str, Failure] = {}
    for region, failure in sorted(declared.items(), key=lambda item: (item[1].at_ms, item[0])):
        if region in regions and (failure.forced or len(counted) + 1 < len(regions)):
            counted[region] = failure
    return counted
