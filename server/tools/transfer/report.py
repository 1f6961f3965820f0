"""What a transfer has done so far."""

import time
from collections.abc import Callable
from typing import Any, Final

from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.files import describe
from everwrite.server.commands.rdb.values import Entry

__all__ = ["Lag", "Report"]

_LISTED_MAX: Final = 100
_REMEMBERED_MAX: Final = 20_000

# How far a phase is, from 0 to 1, and the lag in bytes and seconds. Each returns None if it is unknown.
Fraction = Callable[[], float | None]
Lag = Callable[[], tuple[int | None, float] | None]


def _unknown() -> None:
    return None


class Report:
    """Counters that a progress display may read from another thread. Messages go to `notify` as they occur.

    With `quiet`, warnings are only collected. With `allow_inexact`, `refuse` and `fall_short` only warn.
    """

    def __init__(self, notify: Callable[[str], None], *, quiet: bool = False, allow_inexact: bool = False) -> None:
        self._quiet, self._allow_inexact = quiet, allow_inexact
        self.notify = notify
        self.phase = "connecting"
        # "file", "psync", "scan" or "feed".
        self.method = ""
        self.resumed = self.has_flushed = False
        self.keys = self.expired = self.functions = self.indexes = self.skipped = 0
        # Commands of the replication stream that were replayed, and keys that were copied again instead.
        self.commands = self.recopied = 0
        self.verified = self.different = self.only_in_target = 0
        # The keys of the target that a dry run with --flush would delete.
        self.would_delete = 0
        self._fraction: Fraction = _unknown
        self._lag: Lag = _unknown
        self.problems: list[dict[str, Any]] = []
        self.warnings: list[str] = []
        # The `Gap`s of an Everwrite source, as JSON objects.
        self.gaps: list[dict[str, Any]] = []
        # The databases of other regions that an export has given other numbers, as JSON objects.
        self.moved: list[dict[str, Any]] = []
        self._unfinished: set[str] = set()
        self._seen: set[int] = set()
        self._started = time.monotonic()

    def begin(self, phase: str, fraction: Fraction = _unknown, *, lag: Lag | None = None) -> None:
        """Enter a phase, with the gauges of its progress. Without `lag`, that of the last phase stays."""
        self.phase, self._fraction, self._lag = phase, fraction, lag or self._lag

    def skip(self, entry: Entry | None, reason: str) -> None:
        """Report a key, or without one a function, an index or a command, that was not transferred."""
        # A follower meets a key at each change.
        identity = hash((entry[:2] if entry else None, reason))
        if identity not in self._seen:
            if len(self._seen) < _REMEMBERED_MAX:
                self._seen.update((identity, hash(entry and entry[:2])))
            self.skipped += 1
            self._list("skipped", entry, reason)

    def has_skipped(self, entry: Entry) -> bool:
        """Whether the key is among the first thousands that were skipped."""
        return hash(entry[:2]) in self._seen

    def differ(self, entry: Entry | None, reason: str) -> None:
        """Report a difference between source and target."""
        self.different += 1
        self._list("different", entry, reason)

    def fail(self, text: str) -> None:
        """Report that the transfer is unfinished, for a reason that a later run may not have."""
        if text not in self._unfinished:
            self._unfinished.add(text)
            self._list("unfinished", None, text)

    def refuse(self, text: str) -> None:
        """Raise ConfigError, before the first change, because data would be missing, doubled or revived."""
        if not self._allow_inexact:
            raise ConfigError(f"{text}. Nothing was changed; to go on anyway, add --allow-inexact")
        self.warn(text)

    def fall_short(self, text: str) -> None:
        """As `refuse`, for what shows only after the first change: the transfer goes on, and fails at its end."""
        if self._allow_inexact:
            self.warn(text)
        else:
            self.fail(f"{text}. To accept that, add --allow-inexact")

    def warn(self, text: str) -> None:
        """Report, once, something that is no failure."""
        if text not in self.warnings and len(self.warnings) < _LISTED_MAX:
            self.warnings.append(text)
            if not self._quiet:
                self.notify(f"warning: {text}")

    def _list(self, kind: str, entry: Entry | None, reason: str) -> None:
        self.notify(f"{kind}: {describe(entry)}: {reason}" if entry else f"{kind}: {reason}")
        if len(self.problems) < _LISTED_MAX:
            problem: dict[str, Any] = {"kind": kind, "reason": reason}
            if entry:
                key = entry.key.decode(errors="backslashreplace")
                problem |= {"database": entry.database, "key": key, "offset": entry.offset}
            self.problems.append(problem)

    def moves(self) -> list[str]:
        """`moved` as sentences."""
        text = "the regional keys of {region} in database {database} are now in database {to}"
        return [text.format(**each) for each in self.moved]

    @property
    def ok(self) -> bool:
        """Whether nothing was skipped, differs, or is left to do."""
        return not (self.skipped or self.different or self._unfinished)

    def counters(self) -> dict[str, Any]:
        """The current state as a JSON object."""
        names = (
            "phase method resumed keys expired functions indexes skipped commands recopied verified "
            "different only_in_target"
        )
        lag_bytes, lag_seconds = self._lag() or (None, None)
        return {name: getattr(self, name) for name in names.split()} | {
            "fraction": self._fraction(),
            "lag_bytes": lag_bytes,
            "lag_seconds": lag_seconds and round(lag_seconds, 3),
            "seconds": round(time.monotonic() - self._started, 3),
        }
