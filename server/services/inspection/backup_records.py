"""The system entries that tell every node when each region was last backed up, and under which residency rules."""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.errors import StorageError
from everwrite.server.common.placement.residency import Rules, excluded
from everwrite.server.common.settings.coverage import Coverage, Gap

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["BackupRecords"]

_LAST: Final = b"backup/last"
_BY_REGION: Final = b"backup/region/"


class _Record(msgspec.Struct, frozen=True):
    region: str
    at_ms: int
    residency: Rules


class BackupRecords:
    """The records of backups. `coverage()` is this node's. A failed store has none, since it must still report."""

    def __init__(self, store: Database, coverage: Callable[[], Coverage]) -> None:
        self._store, self._coverage = store, coverage
        self._gaps: tuple[object, list[Gap]] = None, []

    def record(self, at_ms: int) -> None:
        """Note a complete backup of this region's state at a Unix time. Raises `StorageError`."""
        at_ms, own = min(at_ms, self._store.now_ms()), self._coverage()
        if at_ms > max((each.at_ms for each in self._records() if each.region == own.region), default=0):
            record = _Record(own.region, at_ms, own.residency)
            self._store.system_set(_BY_REGION + own.region.encode(), msgspec.msgpack.encode(record))
        if at_ms > (self.last_ms() or 0):
            self._store.system_set(_LAST, msgspec.msgpack.encode(at_ms))

    def last_ms(self) -> int | None:
        """The time of the newest backup of any region."""
        with suppress(StorageError, msgspec.DecodeError):
            for _, entry in self._store.system_items(_LAST):
                return msgspec.msgpack.decode(entry, type=int)
        return None

    def gaps(self, max_age_seconds: int) -> list[Gap]:
        """The keys that all backups within this age lack. None are named if there is no such backup."""
        with suppress(StorageError):
            recent = [each for each in self._records() if each.at_ms > self._store.now_ms() - 1000 * max_age_seconds]
            # A node of release 0.4 records only the time, so its backup may hold any key.
            is_known = max((each.at_ms for each in recent), default=-1) >= (self.last_ms() or 0)
            if is_known and all(excluded(each.residency, each.region) for each in recent):
                return self._uncovered(recent)
        return []

    def _uncovered(self, records: list[_Record]) -> list[Gap]:
        own = msgspec.structs.replace(self._coverage(), positions={}, origins=None)
        if self._gaps[0] != (own, records):
            keys = own.keys
            for each in records:
                keys &= excluded(each.residency, each.region)
            self._gaps = (own, records), own.gaps(keys)
        return self._gaps[1]

    def _records(self) -> list[_Record]:
        with suppress(msgspec.DecodeError):
            return [msgspec.msgpack.decode(each, type=_Record) for _, each in self._store.system_items(_BY_REGION)]
        return []
