"""One node's history, in rings of fixed-size slots (docs/internals/formats/history.md). Sans-I/O."""

import math
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from everwrite.util.checksum import checksum

__all__ = [
    "COARSE", "DAY_MS", "FIGURES", "FILE_BYTES", "FINE", "Event", "Excerpt", "Ring", "Sample", "Timeline", "combined",
]  # fmt: skip

DAY_MS: Final = 86_400_000
EVENTS_MAX: Final = 400
# A sample or an event is recorded a little after its time.
_LATE_MS: Final = 30_000
_TEXT_BYTES: Final = (16, 112, 240)
_CHECKSUM: Final = struct.Struct("<I")
_SAMPLE: Final = struct.Struct("<I10f")
_EVENT: Final = struct.Struct("<Q4x" + "".join(f"{size}s" for size in _TEXT_BYTES))
_SAMPLE_SLOT: Final = _CHECKSUM.size + _SAMPLE.size
_EVENT_SLOT: Final = _CHECKSUM.size + _EVENT.size

# In the order of `FIGURES`. NaN: unknown, such as the latency while there were no commands.
Sample = Sequence[float]
Combine = Callable[[list[float]], float]


class Figure(NamedTuple):
    """How the values of a figure combine `over_time`, and `over_nodes`."""

    over_time: Combine
    over_nodes: Combine


def _mean(values: list[float]) -> float:
    return sum(values) / len(values)


FIGURES: Final = {
    "commands_per_second": Figure(_mean, sum),
    "errors_per_second": Figure(_mean, sum),
    "read_p50_seconds": Figure(_mean, max),
    "read_p99_seconds": Figure(max, max),
    "write_p50_seconds": Figure(_mean, max),
    "write_p99_seconds": Figure(max, max),
    "lag_seconds": Figure(max, max),
    "memory_bytes": Figure(max, max),
    "disk_bytes": Figure(max, max),
    "disk_headroom_bytes": Figure(min, min),
}


class Ring(NamedTuple):
    """A resolution. Sample `n` covers the Unix times from `n * step_ms`, and is in slot `first + n % slots`."""

    step_ms: int
    slots: int
    first: int


FINE: Final = Ring(5000, 720, 0)
COARSE: Final = Ring(60_000, DAY_MS // 60_000, FINE.slots)
_EVENTS_AT: Final = (FINE.slots + COARSE.slots) * _SAMPLE_SLOT
FILE_BYTES: Final = _EVENTS_AT + EVENTS_MAX * _EVENT_SLOT


class Event(NamedTuple):
    """Something that happened at a Unix time. Its texts never hold a key, a key prefix or a value."""

    at_ms: int
    kind: str
    title: str
    detail: str = ""


class Excerpt(msgspec.Struct, frozen=True):
    """The recent part of a timeline, as nodes exchange it. `at_ms` is the sender's time."""

    at_ms: int
    fine: list[tuple[int, list[float]]]
    coarse: list[tuple[int, list[float]]]
    events: list[Event]


def combined(values: Iterable[float], combine: Combine) -> float:
    """The known values as one; NaN if there are none."""
    known = [value for value in values if not math.isnan(value)]
    return combine(known) if known else math.nan


class Timeline:
    """An hour of fine samples, a day of coarse ones, and up to `EVENTS_MAX` events.

    Invariant: each slot of `_image` is either zero or intact.

    Attributes:
        unsaved: The slots that differ from the file, by offset.
    """

    def __init__(self, stored: bytes = b"") -> None:
        """Begin with the intact slots of a file's content."""
        self._image = bytearray(_EVENTS_AT)
        self._events: dict[Event, int] = {}  # with their offsets
        self._free = list(reversed(range(_EVENTS_AT, FILE_BYTES, _EVENT_SLOT)))
        self.unsaved: dict[int, bytes] = {}
        for offset, _ in _intact(stored, range(0, _EVENTS_AT, _SAMPLE_SLOT)):
            self._image[offset : offset + _SAMPLE_SLOT] = stored[offset : offset + _SAMPLE_SLOT]
        for offset, content in _intact(stored, range(_EVENTS_AT, FILE_BYTES, _EVENT_SLOT)):
            self._events[_event_of(content)] = offset
            self._free.remove(offset)

    def sample(self, ring: Ring, number: int) -> Sample | None:
        """The sample with this number; None if it was never taken, or has been overwritten."""
        found, *figures = _SAMPLE.unpack_from(self._image, _offset(ring, number) + _CHECKSUM.size)
        return figures if found == number > 0 else None

    def samples(self, ring: Ring, start_ms: int, end_ms: int) -> Iterator[tuple[int, Sample]]:
        """The samples that cover these times, oldest first, with their numbers."""
        last = end_ms // ring.step_ms
        for number in range(max(start_ms // ring.step_ms, last - ring.slots + 1), last + 1):
            if (sample := self.sample(ring, number)) is not None:
                yield number, sample

    def events(self) -> list[Event]:
        """All events that are kept."""
        return [*self._events]

    def record(self, numbers: range, sample: Sample) -> None:
        """Set these fine samples, and the coarse ones that include them."""
        for number in numbers:
            self._put(FINE, number, sample)
        for minute in {number * FINE.step_ms // COARSE.step_ms for number in numbers}:
            start_ms = minute * COARSE.step_ms
            parts = [part for _, part in self.samples(FINE, start_ms, start_ms + COARSE.step_ms - 1)]
            columns = zip(zip(*parts, strict=True), FIGURES.values(), strict=True)
            self._put(COARSE, minute, [combined(values, figure.over_time) for values, figure in columns])

    def add(self, event: Event, now_ms: int) -> None:
        """Keep an event, with its texts cut to their limits, unless it is known."""
        texts = (text.encode(errors="replace") for text in event[1:])
        content = _EVENT.pack(max(event.at_ms, 0), *texts)
        if (event := _event_of(content)) in self._events:
            return
        if not self._free:
            if (dropped := _least_needed([*self._events, event], now_ms)) == event:
                return
            self._free.append(self._events.pop(dropped))
        self._events[event] = offset = self._free.pop()
        self.unsaved[offset] = _slot(offset, content)

    def excerpt(self, now_ms: int, since_ms: int) -> Excerpt:
        """What may have changed since the excerpt that was made at `since_ms`."""
        # After the clock was set back, the changes can have any time.
        start_ms = since_ms - _LATE_MS if since_ms <= now_ms else 0
        fine, coarse = (
            [(number, [*sample]) for number, sample in self.samples(ring, start_ms, now_ms)] for ring in (FINE, COARSE)
        )
        return Excerpt(now_ms, fine, coarse, [event for event in self._events if event.at_ms >= start_ms])

    def merge(self, excerpt: Excerpt) -> None:
        """Take over an excerpt of the node's own timeline."""
        for ring, samples in ((FINE, excerpt.fine), (COARSE, excerpt.coarse)):
            for number, sample in samples:
                # A later release may append figures.
                if len(sample) >= len(FIGURES) and 0 < number < 1 << 32:
                    self._put(ring, number, sample[: len(FIGURES)])
        for event in excerpt.events:
            self.add(event, excerpt.at_ms)

    def _put(self, ring: Ring, number: int, sample: Sample) -> None:
        offset = _offset(ring, number)
        slot = _slot(offset, _SAMPLE.pack(number, *sample))
        if self._image[offset : offset + _SAMPLE_SLOT] != slot:
            self._image[offset : offset + _SAMPLE_SLOT] = self.unsaved[offset] = slot


def _least_needed(events: list[Event], now_ms: int) -> Event:
    """One from outside the last day, or else the oldest of the commonest kind, so that flapping hides nothing else."""
    if outside := [event for event in events if not now_ms - DAY_MS < event.at_ms <= now_ms + _LATE_MS]:
        return min(outside)
    [(commonest, _)] = Counter(event.kind for event in events).most_common(1)
    return min(event for event in events if event.kind == commonest)


def _offset(ring: Ring, number: int) -> int:
    return (ring.first + number % ring.slots) * _SAMPLE_SLOT


def _slot(offset: int, content: bytes) -> bytes:
    return _CHECKSUM.pack(checksum(content, offset)) + content


def _intact(stored: bytes, offsets: range) -> Iterator[tuple[int, bytes]]:
    """The content of the slots at these offsets whose checksum is right."""
    for offset in offsets:
        slot = stored[offset : offset + offsets.step]
        if len(slot) == offsets.step and any(slot) and slot == _slot(offset, content := slot[_CHECKSUM.size :]):
            yield offset, content


def _event_of(content: bytes) -> Event:
    at_ms, *texts = _EVENT.unpack(content)
    return Event(at_ms, *(text.rstrip(b"\0").decode(errors="ignore") for text in texts))
