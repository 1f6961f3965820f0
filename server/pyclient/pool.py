"""The connection pool of a client, and the loop that performs the effects of a request.

It is written once, as coroutines over a `Transport`. The blocking client's transport never suspends them.
"""

import select
import threading
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from ssl import SSLContext
from typing import Any, Protocol

from everwrite.client.addresses import Address
from everwrite.client.commands import Command, Options
from everwrite.client.forks import disown
from everwrite.client.request import (
    Answer,
    Effect,
    Forget,
    Lost,
    Open,
    Pause,
    Release,
    Requests,
    Talk,
    Unconnected,
)
from everwrite.client.session import SessionState
from everwrite.client.settings import Settings, all_in_use, closed_error
from everwrite.client.wire import Wire
from everwrite.errors import EverwriteError

__all__ = ["RECEIVE_BYTES", "Connection", "Idle", "Pool", "Transport"]

RECEIVE_BYTES = 1 << 16


class Connection(Protocol):
    """A socket and its side of the protocol."""

    wire: Wire

    def fileno(self) -> int:
        """The socket's descriptor; -1 once it is closed."""
        ...

    async def talk(self, effect: Talk) -> None:
        """Perform a `Talk`. Raises `Lost`."""

    async def close(self, *, reset: bool = False) -> None:
        """Close at once, also when cancelled. With `reset` the server drops unread requests instead of running them."""


class Transport(Protocol):
    """The I/O of one pool. It has a slot for each call that may be in progress."""

    def __init__(self, slots: int, tls: SSLContext | None) -> None: ...

    def now(self) -> float:
        """Monotonic time in seconds."""
        ...

    async def connect(self, effect: Open) -> Connection:
        """Open a connection. Raises `Unconnected`."""
        ...

    async def take_slot(self, seconds: float) -> bool:
        """Wait for a free slot. False after the timeout."""
        ...

    def free_slot(self) -> None:
        """Give a slot back."""

    async def pause(self, seconds: float, closed: threading.Event) -> None:
        """Sleep. It may end early once `closed` is set."""


class Idle:
    """Idle connections, the most recently used last.

    Idle and used connections together are at most `limit`, plus `limit` for each leader: otherwise requests for
    different leaders would keep closing each other's connections.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._idle: list[Connection] = []

    def __len__(self) -> int:
        return len(self._idle)

    def take(self, address: Address, level: str | None, token: bytes | None = None) -> Connection | None:
        """One to use: to this address, best at this level and of this session already; the one that was used last."""
        best: int | None = None
        for at, connection in enumerate(self._idle):
            if connection.wire.address == address and (best is None or connection.wire.fits(level, token)):
                best = at
        if best is None:
            return None
        self.used += 1
        return self._idle.pop(best)

    def start(self, leaders: int = 0) -> list[Connection]:
        """Count one that is about to be opened, with so many known `leaders`; returns those to close for it."""
        self.used += 1
        excess = max(0, len(self._idle) + self.used - self.limit * (1 + leaders))
        gone, self._idle = self._idle[:excess], self._idle[excess:]
        return gone

    def end(self) -> None:
        """Count one that was taken or opened, and is closed."""
        self.used -= 1

    def give(self, connection: Connection) -> None:
        """Keep one that was taken or opened."""
        self.used -= 1
        self._idle.append(connection)

    def forget(self, address: Address) -> list[Connection]:
        """Take out all to this address; the caller closes them."""
        gone = [each for each in self._idle if each.wire.address == address]
        self._idle = [each for each in self._idle if each.wire.address != address]
        return gone

    def drain(self) -> list[Connection]:
        """Take out all; the caller closes them."""
        gone, self._idle = self._idle, []
        return gone

    def statistics(self, requests: Requests) -> dict[str, int]:
        """The counters of `Client.statistics`."""
        return {
            "connections_used": self.used,
            "connections_idle": len(self._idle),
            "nodes_known": len(requests.router),
            "nodes_suspected": len(requests.router.suspects()),
            "leaders_known": len(requests.router.leaders),
            "away": int(requests.router.away),
            "retries": requests.retries,
        }


def _is_stale(connection: Connection) -> bool:
    """Whether an idle connection is readable, which usually means that the node closed it."""
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    return bool(poll.poll(0))


class Pool:
    """The connections and routing state of one client in one process."""

    def __init__(self, settings: Settings, transport: type[Transport]) -> None:
        self._settings = settings
        self._transport = transport(settings.connections_max, settings.tls.context if settings.tls else None)
        self._requests = settings.requests(self._transport.now)
        self._idle: Idle = Idle(settings.connections_max)
        self._lock = threading.Lock()  # never held across an await
        self._closed = threading.Event()
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()  # idle or in use

    def forked(self) -> Pool:
        """In a child: give up the inherited connections, and their request ids. Takes no lock. Returns the new pool."""
        for connection in list(self._open):
            disown(connection.fileno())
        pool = Pool(self._settings, type(self._transport))
        pool._requests.router.inherit(self._requests.router)
        if self._closed.is_set():
            pool._closed.set()
        return pool

    async def close(self) -> None:
        """Close the idle connections, and refuse further requests."""
        self._closed.set()
        with self._lock:
            idle = self._idle.drain()
        for connection in idle:
            await connection.close()

    async def pause(self, seconds: float) -> None:
        """Sleep, in the client's mode."""
        await self._transport.pause(seconds, self._closed)

    def statistics(self) -> dict[str, int]:
        """See `Client.statistics`."""
        with self._lock:
            return self._idle.statistics(self._requests)

    @property
    def stays_home(self) -> bool:
        """Whether failover to other regions is off."""
        return self._requests.router.stays_home

    def stay_home(self, enabled: bool) -> None:
        """See `Client.stay_home`."""
        with self._lock:
            self._requests.router.stay_home(enabled)

    async def run(
        self, wanted: Sequence[Command[Any]], options: Options, only: Address | None, session: SessionState | None
    ) -> Answer:
        """Carry out one request; see `Requests.exchange`."""
        seconds, level = self._settings.call(options)
        until = self._transport.now() + seconds
        if not await self._transport.take_slot(seconds):
            raise all_in_use(self._idle.limit, seconds)
        held: list[Connection] = []  # the connection that the request uses, if any
        steps = self._requests.exchange(wanted, level, until, only, session)
        advance: Callable[[], Effect] = partial(next, steps)
        try:
            while True:
                if self._closed.is_set():
                    raise closed_error()
                try:
                    with self._lock:
                        effect = advance()
                except StopIteration as done:
                    answer: Answer = done.value
                    return answer
                try:
                    result = await self._perform(effect, held)
                except (Unconnected, Lost, EverwriteError) as failure:
                    advance = partial(steps.throw, failure)
                else:
                    advance = partial(steps.send, result)
        finally:
            self._transport.free_slot()
            if held:
                await self._discard(held.pop())

    async def _perform(self, effect: Effect, held: list[Connection]) -> Any:
        if isinstance(effect, Talk):
            await held[0].talk(effect)
        elif isinstance(effect, Open):
            connection, reused = await self._connection(effect)
            held.append(connection)
            return connection.wire, reused
        elif isinstance(effect, Pause):
            await self._transport.pause(effect.seconds, self._closed)
        elif isinstance(effect, Release) and held and not self._closed.is_set():
            with self._lock:
                self._idle.give(held.pop())
        elif held:
            await self._discard(held.pop())
        if isinstance(effect, Forget):
            with self._lock:
                gone = self._idle.forget(effect.address)
            for connection in gone:
                await connection.close()
        return None

    async def _connection(self, effect: Open) -> tuple[Connection, bool]:
        """An idle connection or a new one, and whether it was used before."""
        while True:
            with self._lock:
                idle = self._idle.take(effect.address, effect.level, effect.token)
                excess = self._idle.start(len(self._requests.router.leaders)) if idle is None else []
            if idle is None:
                break
            if not _is_stale(idle):
                return idle, True
            await self._discard(idle)
        try:
            for connection in excess:
                await connection.close()
            made = await self._transport.connect(effect)
        except BaseException:
            with self._lock:
                self._idle.end()
            raise
        self._open.add(made)
        return made, False

    async def _discard(self, connection: Connection) -> None:
        with self._lock:
            self._idle.end()
        await connection.close(reset=True)
