"""The client for trio and asyncio: its anyio streams. The methods are defined in `operations` and `calls`."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

import anyio
import anyio.abc
from anyio.streams.tls import TLSStream

from everwrite.client.addresses import Address
from everwrite.client.calls import BaseClient, BaseSession, Calls, KeyScan
from everwrite.client.commands import Command, Options
from everwrite.client.locks import BaseLock
from everwrite.client.modes import Awaited
from everwrite.client.pipeline import Recorder
from everwrite.client.pool import RECEIVE_BYTES
from everwrite.client.request import Lost, Open, Talk, Unconnected
from everwrite.client.wire import RESET, Wire
from everwrite.errors import EverwriteError
from everwrite.util.quantities import Duration
from everwrite.util.tls import tls_failure

if TYPE_CHECKING:
    from everwrite.feed.consumer import AsyncChangeFeed

__all__ = ["AsyncClient", "AsyncLock", "AsyncPipeline", "AsyncSession"]

T = TypeVar("T")

# What certainly fits into the socket's buffers is sent before replies are read.
SMALL_BYTES = 1 << 14
_BROKEN = (anyio.BrokenResourceError, anyio.ClosedResourceError, ssl.SSLError)


class _Connection:
    """A `pool.Connection` on an anyio stream."""

    def __init__(self, address: Address, stream: anyio.abc.ByteStream) -> None:
        self.wire = Wire(address)
        self._stream = stream
        self._socket = stream.extra(anyio.abc.SocketAttribute.raw_socket)

    def fileno(self) -> int:
        return self._socket.fileno()

    async def talk(self, effect: Talk) -> None:
        started = False
        with anyio.move_on_after(effect.until - anyio.current_time()):
            started = True
            if len(effect.data) <= SMALL_BYTES:
                await self._send(effect.data)
                await self._collect(effect)
                return
            # Replies are read while there is more to send, or both sides could end up waiting.
            await self._both_ways(effect)
            return
        raise Lost("no reply in time", sent=started)

    async def _both_ways(self, effect: Talk) -> None:
        failures: list[Lost | EverwriteError] = []

        async def run(step: Callable[[], Awaitable[None]]) -> None:
            try:
                await step()
            except (Lost, EverwriteError) as failure:
                failures.append(failure)
                tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(run, lambda: self._send(effect.data))
            tasks.start_soon(run, lambda: self._collect(effect))
        if failures:
            raise failures[0]

    async def _send(self, data: bytes) -> None:
        try:
            await self._stream.send(data)
        except _BROKEN as error:
            raise Lost(tls_failure(error) or "the connection broke", sent=True) from error

    async def _collect(self, effect: Talk) -> None:
        while not self.wire.take(effect.replies, effect.count):
            try:
                self.wire.feed(await self._stream.receive(RECEIVE_BYTES))
            except anyio.EndOfStream as error:
                raise Lost("the connection was closed", sent=True) from error
            except _BROKEN as error:
                raise Lost(tls_failure(error) or "the connection broke", sent=True) from error

    async def close(self, *, reset: bool = False) -> None:
        if reset:
            with suppress(OSError, anyio.ClosedResourceError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        with anyio.CancelScope(shield=True):
            await anyio.aclose_forcefully(self._stream)


class _Transport:
    """A `pool.Transport` for tasks."""

    def __init__(self, slots: int, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._slots = slots
        self._free: anyio.Semaphore | None = None  # made within the event loop

    def now(self) -> float:
        return anyio.current_time()

    async def connect(self, effect: Open) -> _Connection:
        address = effect.address
        try:
            with anyio.fail_after(effect.until - anyio.current_time()):
                stream = await anyio.connect_tcp(address.host, address.port)
                return _Connection(address, await self._secured(stream, address.host))
        except TimeoutError:
            raise Unconnected("no connection in time") from None
        except OSError as error:
            raise Unconnected(f"can't connect: {error.strerror or error}") from error

    async def _secured(self, stream: anyio.abc.ByteStream, host: str) -> anyio.abc.ByteStream:
        if self._tls is None:
            return stream
        try:
            # RESP frames its own messages, so a missing close_notify cannot hide a truncation.
            return await TLSStream.wrap(stream, hostname=host, ssl_context=self._tls, standard_compatible=False)
        except BaseException as error:
            await anyio.aclose_forcefully(stream)
            if isinstance(error, (*_BROKEN, anyio.EndOfStream, ValueError)):
                raise Unconnected(tls_failure(error) or "no TLS handshake: the connection broke") from error
            raise

    async def take_slot(self, seconds: float) -> bool:
        if self._free is None:
            self._free = anyio.Semaphore(self._slots)
        with anyio.move_on_after(seconds) as waiting:
            await self._free.acquire()
        return not waiting.cancelled_caught

    def free_slot(self) -> None:
        assert self._free is not None
        self._free.release()

    async def pause(self, seconds: float, closed: threading.Event) -> None:
        await anyio.sleep(seconds)


class _Calls(Calls[Awaited]):
    """The calls whose return types are specific to the asynchronous client."""

    _awaited = True

    def pipeline(self) -> AsyncPipeline:
        """Commands to send together; see `AsyncPipeline.run`."""
        return AsyncPipeline(self)

    async def keys(self, prefix: bytes = b"", **options: Unpack[Options]) -> AsyncIterator[bytes]:
        """Keys of every type that begin with `prefix`, in byte order; the options are for each page of them.

        All pages come from one node; when that fails in between, so does the iteration.
        """
        scan = KeyScan(self, prefix, options)
        while not scan.done:
            for key in await scan.next_page():
                yield key

    async def _call(self, command: Command[T]) -> T:
        return await self._send(command)


class AsyncClient(_Calls, BaseClient[Awaited]):
    """`Client` for trio and asyncio: the same arguments and methods, to be awaited. Any number of tasks may use it.

    A call that is cancelled closes its connection; whether a write was applied then is unknown.

    >>> import anyio, everwrite
    >>> async def main():
    ...     async with everwrite.AsyncClient(address) as client:
    ...         await client.put(b"title", b"Countess", ttl=60)
    ...         return await client.get(b"title"), await client.counter(b"calls").increment(2)
    >>> anyio.run(main, backend="trio"), anyio.run(main, backend="asyncio")
    ((b'Countess', 2), (b'Countess', 4))
    """

    _transport = _Transport

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def lock(self, key: bytes, *, ttl: Duration, wait: Duration | None = None) -> AsyncLock:
        """As `Client.lock`; to be entered with `async with`."""
        return AsyncLock(self._send, key, ttl, wait)

    async def watch(
        self,
        prefix: bytes = b"",
        *,
        cursor: str | bytes | None = None,
        snapshot: bool | str = False,
        retry_for: Duration | None = 60,
        full_state: bool = False,
    ) -> AsyncChangeFeed:
        """As `Client.watch`: `async for change in await client.watch()`."""
        from everwrite.client.feed import FeedRequests
        from everwrite.feed.consumer import AsyncChangeFeed

        requests = FeedRequests(self, prefix, cursor, snapshot, retry_for, full_state)
        return AsyncChangeFeed(requests.fetch, requests.start, await requests.first())

    def session(self, token: bytes = b"") -> AsyncSession:
        """Calls that see what was read and written by earlier ones of the session, wherever they are carried out.

        `token`: go on with a session of another client, by its `AsyncSession.token`.
        """
        return AsyncSession(self, token)


class AsyncSession(_Calls, BaseSession[Awaited]):
    """A session of a client, with the same calls. Made by `AsyncClient.session`; for any number of tasks.

    It gives the guarantees of `Session`.

    >>> import anyio, everwrite
    >>> async def main():
    ...     async with everwrite.AsyncClient(address) as client:
    ...         session = client.session()
    ...         await session.put(b"seat", b"14C")
    ...         return await client.session(session.token).get(b"seat")
    >>> anyio.run(main)
    b'14C'
    """


class AsyncLock(BaseLock[Awaited]):
    """A `Lock` of an `AsyncClient`: its methods are to be awaited, and it is entered with `async with`."""

    _awaited = True

    async def __aenter__(self) -> Self:
        await self._enter()
        return self

    async def __aexit__(self, *error: object) -> None:
        with anyio.CancelScope(shield=True):
            await self._exit()

    async def _sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)


class AsyncPipeline(Recorder[_Calls]):
    """Commands that are sent together. Made by `AsyncClient.pipeline`; for one task at a time.

    >>> import anyio, everwrite
    >>> async def main():
    ...     async with everwrite.AsyncClient(address) as client:
    ...         pipeline = client.pipeline()
    ...         city, reads = pipeline.get(b"city"), pipeline.counter(b"reads").increment()
    ...         return await pipeline.run(), reads.value
    >>> anyio.run(main)
    ([None, 1], 1)
    """

    async def run(self, *, raise_errors: bool = True, **options: Unpack[Options]) -> list[Any]:
        """As `Pipeline.run`."""
        return await self._client._send_recorded(self, raise_errors, options)
