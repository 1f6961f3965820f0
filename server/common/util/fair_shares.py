"""Sharing a bounded resource, so that the client that exhausts it pays for that, and the status names it."""

import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import trio

__all__ = [
    "ByteBudget",
    "ConnectionLimit",
    "FairLimiter",
    "Holding",
    "OnOveruse",
    "Overuse",
    "host_of",
    "ignore_overuse",
    "larger_holder",
]

# Gets what has happened, such as "HTTP connections were refused or closed", and the client that it happened to.
OnOveruse = Callable[[str, str], None]

WINDOW_SECONDS: Final = 60
SLICE_SECONDS: Final = 10
# Fewer events in a window are not worth an operator's attention.
EVENTS_MIN: Final = 10
HOLDERS_MAX: Final = 256  # named in each slice
NAMED_MAX: Final = 3
OTHERS: Final = "others"
# A transfer that has not moved for this long is the first to give way.
STALLED_SECONDS: Final = 1.0


def ignore_overuse(_event: str, _holder: str) -> None:
    """`Overuse.note` for a server without a status."""


def host_of(address: str) -> str:
    """The host of "host:port"."""
    return address.rpartition(":")[0]


def larger_holder(held: Counter[str], newcomer: str) -> str | None:
    """The largest holder, if it would still hold as much as `newcomer` after giving it one unit."""
    largest = max(held, key=held.__getitem__, default=newcomer)
    return largest if held[largest] > held[newcomer] + 1 else None


class Overuse:
    """Counts the last minute's refusals by shared resources, by client. `clock` gives seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._slices: dict[str, deque[tuple[float, Counter[str]]]] = {}

    def note(self, event: str, holder: str) -> None:
        """Count an event; see `OnOveruse`."""
        now, slices = self._clock(), self._slices.setdefault(event, deque(maxlen=WINDOW_SECONDS // SLICE_SECONDS))
        if not slices or now >= slices[-1][0] + SLICE_SECONDS:
            slices.append((now, Counter()))
        counts = slices[-1][1]
        counts[holder if holder in counts or len(counts) < HOLDERS_MAX else OTHERS] += 1

    def problems(self) -> list[str]:
        """One line for each frequent event, with the clients that had most of them."""
        found, since = [], self._clock() - WINDOW_SECONDS
        for event, slices in sorted(self._slices.items()):
            counts = sum((each for began, each in slices if began > since), Counter[str]())
            if counts.total() >= EVENTS_MIN:
                named = ", ".join(f"{holder} ({count:,})" for holder, count in counts.most_common(NAMED_MAX))
                found.append(f"{counts.total():,} {event} in the last minute: {named}")
        return found


class FairLimiter:
    """Lets `most` tasks run at a time. The holders with waiting tasks take turns."""

    def __init__(self, most: int) -> None:
        self._free = most
        self._waiting: dict[Hashable, dict[trio.Event, None]] = {}

    @asynccontextmanager
    async def turn(self, holder: Hashable) -> AsyncIterator[None]:
        """Wait for a place, and keep it during the block."""
        granted = trio.Event()
        self._waiting.setdefault(holder, {})[granted] = None
        self._grant()
        try:
            await granted.wait()
            yield
        finally:
            if granted.is_set():
                self._free += 1
                self._grant()
            else:
                del self._waiting[holder][granted]
                if not self._waiting[holder]:
                    del self._waiting[holder]

    def _grant(self) -> None:
        if self._free and self._waiting:
            queue = self._waiting.pop(holder := next(iter(self._waiting)))
            del queue[granted := next(iter(queue))]
            if queue:
                self._waiting[holder] = queue
            self._free -= 1
            granted.set()


@dataclass(slots=True, eq=False)
class Holding:
    """The bytes of one transfer. `scope` is cancelled when it has to give them up."""

    event: str
    host: str
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    size: int = 0
    moved_at: float = field(default_factory=trio.current_time)


class ByteBudget:
    """Allows transfers `most` bytes in all. Beyond that, stalled ones end first, then the largest host's largest."""

    def __init__(self, most: int, on_overuse: OnOveruse = ignore_overuse) -> None:
        self.most, self.used = most, 0
        self._on_overuse = on_overuse
        self._holdings: dict[Holding, None] = {}

    @contextmanager
    def hold(self, event: str, host: str) -> Iterator[Holding]:
        """Count a transfer during the block, which is cancelled to make room. `event` is what the status says then."""
        holding = Holding(event, host)
        self._holdings[holding] = None
        try:
            with holding.scope:
                yield holding
        finally:
            self._drop(holding)

    def grow(self, holding: Holding, size: int) -> bool:
        """Note that a transfer has moved and holds `size` bytes more, and make room. Returns whether it goes on."""
        holding.moved_at = now = trio.current_time()
        if holding in self._holdings:
            holding.size += size
            self.used += size
        while self.used > self.most:
            held = Counter[str]()
            for each in self._holdings:
                held[each.host] += each.size
            holders = [each for each in self._holdings if each.size]
            stalled = [each for each in holders if now - each.moved_at >= STALLED_SECONDS]
            victim = max(stalled or holders, key=lambda each: (held[each.host], each.size))
            self._drop(victim)
            victim.scope.cancel()
            self._on_overuse(victim.event, victim.host)
        return holding in self._holdings

    def _drop(self, holding: Holding) -> None:
        if holding in self._holdings:
            del self._holdings[holding]
            self.used -= holding.size


class _Connected(Protocol):
    def getpeername(self) -> Any: ...


class ConnectionLimit:
    """Allows `most` connections, called `name`. Beyond that, the host with most of them loses its oldest one."""

    def __init__(self, name: str, most: int, on_overuse: OnOveruse = ignore_overuse) -> None:
        self._event, self._most, self._on_overuse = f"{name} were refused or closed", most, on_overuse
        self._hosts: dict[trio.CancelScope, str] = {}

    def __len__(self) -> int:
        return len(self._hosts)

    @contextmanager
    def hold(self, sock: _Connected) -> Iterator[trio.CancelScope]:
        """Count a connection during the block, which is cancelled if there is no room, or to make room."""
        with trio.CancelScope() as scope:
            self._hosts[scope] = host = _peer_host(sock)
            if len(self._hosts) > self._most:
                held = Counter(self._hosts.values())
                held[host] -= 1
                payer = larger_holder(held, host)
                victim = scope if payer is None else next(each for each, its in self._hosts.items() if its == payer)
                self._on_overuse(self._event, self._hosts.pop(victim))
                victim.cancel()
            try:
                yield scope
            finally:
                self._hosts.pop(scope, None)


def _peer_host(sock: _Connected) -> str:
    try:
        address = sock.getpeername()
    except OSError:
        return "unknown"  # it has been reset
    return str(address[0]) if isinstance(address, tuple) else "unknown"
