"""The writes that hadn't left a region when it ended: which they are is known once it is back.

Sans-I/O. From the moment at which a region counts as unhealthy all batches are looked at that other nodes send. What
comes of its updates while nobody hears it comes from others, so it had left it. What comes once it is heard again, and
was written before its end, hadn't.
"""

import enum
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import starmap
from typing import Any, Final, NamedTuple

import msgpack
import msgspec

from everwrite.crdt.batch import CHANGES, CLAIM_RECORD, RECORD, SELECTED, decode_batch, peek_batch
from everwrite.crdt.clock import covers
from everwrite.errors import EverwriteError
from everwrite.replica.log.updated_keys import user_changes_in

__all__ = ["KEYS_MAX", "Account", "Missed", "Phase", "Write"]

# How many of the writes are listed, and how many bytes their keys have together.
KEYS_MAX: Final = 1000
KEYS_BYTES_MAX: Final = 1 << 20
# That a region is heard again may be known here so much later than its first changes come.
NOTICE_SECONDS: Final = 5.0
# A region that is heard, but doesn't say how far its logs go: it may be that this one has no way there itself.
WORD_SECONDS: Final = 600.0


class Phase(enum.Enum):
    """How far the account of a region has got."""

    AWAY = "away"
    ARRIVING = "arriving"
    COMPLETE = "complete"
    GIVEN_UP = "given up"


class Write(msgspec.Struct, array_like=True, frozen=True):
    """One change of one key, and the dot that names it."""

    key: bytes
    origin: int
    timestamp: int


class Missed(msgspec.Struct):
    """What is known of a region's last writes.

    `ended_ms`: when it was found to have ended (Unix time); `positions`: how far the logs of its `stores` (their ids)
    have come; `writes`: the first of those that hadn't left it, of `count`; `exact`: False when there may have been
    more, since whole states have come instead of changes.
    """

    region: str
    ended_ms: int
    stores: frozenset[int]
    positions: dict[int, int]
    phase: Phase = Phase.AWAY
    count: int = 0
    writes: list[Write] = []
    exact: bool = True

    @property
    def is_open(self) -> bool:
        """Whether more may come."""
        return self.phase in (Phase.AWAY, Phase.ARRIVING)


class _Arrived(NamedTuple):
    at: float
    writes: list[Write]


class Account:
    """Keeps a `Missed` up to date. `applied`: how far the store is. Times are seconds of the caller's clock."""

    def __init__(self, missed: Missed, applied: Callable[[], Mapping[int, int]]) -> None:
        self.missed = missed
        self._applied = applied
        self._bytes = sum(len(write.key) for write in missed.writes)
        # What has come since the region was heard last, and may be its own.
        self._unsure: deque[_Arrived] = deque()
        self._awaited: dict[int, int] | None = None
        self._heard_at: float | None = None

    def ended_again(self, now_ms: int) -> None:
        """The region was heard, and has ended once more before all had come."""
        if self.missed.phase is Phase.ARRIVING:
            self.missed.phase, self.missed.ended_ms = Phase.AWAY, now_ms
            self._awaited = None

    def look(self, now: float, *, heard: bool) -> None:
        """Note whether anybody hears the region now."""
        while self._unsure and now - self._unsure[0].at > NOTICE_SECONDS:
            self._unsure.popleft()
        if heard and self.missed.phase is Phase.AWAY:
            self.missed.phase = Phase.ARRIVING
            while self._unsure:
                self._count(self._unsure.popleft().writes)
        if not heard or self._heard_at is None:
            self._heard_at = now
        elif self.waits_for_word and now - self._heard_at > WORD_SECONDS:
            self._awaited, self.missed.exact = {}, False

    def take(self, now: float, batch: bytes) -> None:
        """Take what another node has sent, of whatever origins; the same once more doesn't matter."""
        missed, end = self.missed, self.missed.ended_ms << 16
        try:
            if (kind := peek_batch(batch)[0]) == RECORD:
                return  # it advances no position of another region
            batch = decode_batch(batch).body if kind == CLAIM_RECORD else batch
            spans = [span for span in _spans(batch) if self._is_new(span[0], span[2]) and span[1] < end]
            if not spans or not self._fits(spans):
                return
            found = decode_batch(batch)
            writes = [
                write
                for write in starmap(Write, user_changes_in(found.body) if found.kind in (CHANGES, SELECTED) else ())
                if write.timestamp < end and self._is_new(write.origin, write.timestamp)
            ]
        except EverwriteError, IndexError, TypeError, ValueError:
            return  # malformed: the store refuses it
        if found.kind in (CHANGES, SELECTED):
            if missed.phase is Phase.ARRIVING:
                self._count(writes)
            elif writes:
                self._unsure.append(_Arrived(now, writes))
        elif missed.phase is Phase.ARRIVING:
            missed.exact = False
        self.reached({origin: upto for origin, _, upto in spans})

    def _fits(self, spans: Iterable[tuple[int, int, int]]) -> bool:
        """Whether a batch follows on what has come; the store refuses others, and they come again."""
        gaps = {origin: after for origin, after, _ in spans if after > self.missed.positions.get(origin, 0)}
        if gaps and not covers(self._applied(), gaps):
            return False
        # What lies between was learned as states.
        self.missed.exact &= not gaps or self.missed.phase is Phase.AWAY
        return True

    def reached(self, positions: Mapping[int, int]) -> bool:
        """Go on behind these positions; whether some of them are new."""
        news = {origin: stamp for origin, stamp in positions.items() if self._is_new(origin, stamp)}
        self.missed.positions.update(news)
        return bool(news)

    def _is_new(self, origin: int, timestamp: int) -> bool:
        return origin >> 16 in self.missed.stores and timestamp > self.missed.positions.get(origin, 0)

    def told(self, positions: Mapping[int, int]) -> None:
        """The region's nodes have said, since it was heard again, how far their logs go."""
        end = self.missed.ended_ms << 16
        self._awaited = {at: min(end, stamp) for at, stamp in positions.items() if at >> 16 in self.missed.stores}

    @property
    def waits_for_word(self) -> bool:
        """Whether `told` is wanted."""
        return self.missed.phase is Phase.ARRIVING and self._awaited is None

    def is_complete(self) -> bool:
        """Whether all has come and is applied; then the account is closed."""
        awaited = self._awaited if self.missed.phase is Phase.ARRIVING else None
        if awaited is not None and covers(self._applied(), awaited):
            self.missed.phase = Phase.COMPLETE
        return self.missed.phase is Phase.COMPLETE

    def forget(self, chosen: Callable[[bytes], bool]) -> None:
        """Stop listing the writes of some keys."""
        for writes in (self.missed.writes, *(each.writes for each in self._unsure)):
            writes[:] = [write for write in writes if not chosen(write.key)]

    def _count(self, writes: Iterable[Write]) -> None:
        for write in writes:
            self.missed.count += 1
            if len(self.missed.writes) < KEYS_MAX and self._bytes + len(write.key) <= KEYS_BYTES_MAX:
                self.missed.writes.append(write)
                self._bytes += len(write.key)


def _spans(batch: bytes) -> Any:
    """The spans of a batch, without a look at its body: while a region is away every batch comes by here."""
    return msgpack.unpackb(memoryview(batch)[:-4])[2]
