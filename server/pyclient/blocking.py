"""The blocking client: its sockets and threads. The methods are defined in `operations` and `calls`."""

from __future__ import annotations

import select
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

from everwrite.client.addresses import Address
from everwrite.client.calls import BaseClient, BaseSession, Calls, KeyScan
from everwrite.client.commands import Command, Options
from everwrite.client.locks import Lock
from everwrite.client.modes import Blocking, complete
from everwrite.client.pipeline import Recorder
from everwrite.client.pool import RECEIVE_BYTES
from everwrite.client.request import Lost, Open, Talk, Unconnected
from everwrite.client.wire import RESET, Wire
from everwrite.util.quantities import Duration
from everwrite.util.tls import tls_failure

if TYPE_CHECKING:
    from everwrite.feed.consumer import ChangeFeed

__all__ = ["Client", "Pipeline", "Session"]

T = TypeVar("T")

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class _Connection:
    """A `pool.Connection` whose coroutines block instead of suspending."""

    def __init__(self, address: Address, seconds: float, tls: ssl.SSLContext | None) -> None:
        self.wire = Wire(address)
        until = time.monotonic() + seconds
        try:
            self._socket = socket.create_connection((address.host, address.port), max(seconds, 0.001))
        except (OSError, ValueError) as error:  # a name that can't be one is a ValueError
            raise Unconnected(f"can't connect: {getattr(error, 'strerror', None) or error}") from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self._socket.settimeout(max(until - time.monotonic(), 0.001))
            try:
                self._socket = tls.wrap_socket(self._socket, server_hostname=address.host)
            except (OSError, ValueError) as error:
                self._socket.close()
                raise Unconnected(tls_failure(error) or f"no TLS handshake: {error}") from error
        self._socket.setblocking(False)
        self._poll = select.poll()

    def fileno(self) -> int:
        return self._socket.fileno()

    async def talk(self, effect: Talk) -> None:
        unsent = memoryview(effect.data)
        sent = False
        try:
            while True:
                # Replies are read while there is more to send, or both sides could end up waiting.
                if unsent:
                    with suppress(*_WOULD_BLOCK):
                        unsent = unsent[self._socket.send(unsent) :]
                        sent = True
                if not unsent and self.wire.take(effect.replies, effect.count):
                    return
                self._poll.register(self._socket, select.POLLIN | (select.POLLOUT if unsent else 0))
                left = effect.until - time.monotonic()
                if left <= 0 or not (ready := self._poll.poll(left * 1000)):
                    raise Lost("no reply in time", sent=sent)
                if ready[0][1] & ~select.POLLOUT:
                    self._receive(sent)
        except OSError as error:
            raise Lost(tls_failure(error) or f"the connection broke: {error.strerror or error}", sent=sent) from error

    def _receive(self, sent: bool) -> None:
        try:
            # More than a TLS record holds, so no decrypted data stays behind where `poll` cannot see it.
            data = self._socket.recv(RECEIVE_BYTES)
        except _WOULD_BLOCK:
            return
        if not data:
            raise Lost("the connection was closed", sent=sent)
        self.wire.feed(data)

    async def close(self, *, reset: bool = False) -> None:
        if reset:
            with suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        self._socket.close()


class _Transport:
    """A `pool.Transport` for threads."""

    def __init__(self, slots: int, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._free = threading.Semaphore(slots)

    def now(self) -> float:
        return time.monotonic()

    async def connect(self, effect: Open) -> _Connection:
        return _Connection(effect.address, effect.until - time.monotonic(), self._tls)

    async def take_slot(self, seconds: float) -> bool:
        return self._free.acquire(timeout=seconds)

    def free_slot(self) -> None:
        self._free.release()

    async def pause(self, seconds: float, closed: threading.Event) -> None:
        closed.wait(seconds)


class _Calls(Calls[Blocking]):
    """The calls whose return types are specific to the blocking client."""

    def pipeline(self) -> Pipeline:
        """Commands to send together; see `Pipeline.run`."""
        return Pipeline(self)

    def keys(self, prefix: bytes = b"", **options: Unpack[Options]) -> Iterator[bytes]:
        """Keys of every type that begin with `prefix`, in byte order; the options are for each page of them.

        All pages come from one node; when that fails in between, so does the iteration.
        """
        scan = KeyScan(self, prefix, options)
        while not scan.done:
            yield from complete(scan.next_page())

    def _call(self, command: Command[T]) -> T:
        return complete(self._send(command))


class Client(_Calls, BaseClient[Blocking]):
    """Talks to Everwrite servers, and blocks meanwhile. Any number of threads may use one client.

    `addresses`: a URL (`everwrite://user:password@host:port,host:port?consistency=local_quorum&timeout=2`), an
    address (`"host:port"`), or a list of them; 127.0.0.1:7379 when nothing is given. Or `regions`: addresses by
    region, and `home`, the region to ask as long as one of its nodes answers.

    `timeout` bounds a call from end to end, in seconds, connecting and retries included (5); `connect_timeout` one
    attempt to connect (1). `connections_max` bounds the calls under way (16) and the connections, of which as many
    more may be open for each leader.
    `consistency` is the level of calls that name none; None leaves it to the server. `request_ids` gives ids to writes
    that must not be applied twice, so that they can be sent again; it costs the server a second, small write.

    `learn_nodes`: ask nodes for the addresses of the others, of all regions. Commands at LOCAL_QUORUM and above then
    go straight to their leader, and other nodes take over when those given here fail.
    Turn it off where these aren't the addresses by which the client reaches them.

    `database`: the Redis database, 0 to 15; by default that of the URL (`redis://host:port/2`), or else 0.

    `username` and `password` override those of the URL. A `rediss://` URL, `ssl=True` or any `ssl_*` file turns on TLS
    for all connections. `ssl_ca_certs` is the PEM file of the authority to trust instead of the system's, and
    `ssl_certfile` and `ssl_keyfile` are a client certificate. `ssl` may also be an `ssl.SSLContext`.

    Nothing is connected to before the first call. Values are bytes. Durations are seconds, a timedelta, or text such
    as "500ms". In a forked child, or after pickling, the client opens its own connections.

    >>> import everwrite
    >>> with everwrite.Client(address) as client:
    ...     client.put(b"name", b"Ada", ttl=60)
    ...     client.counter(b"visits").increment(2)
    ...     client.set(b"tags").add(b"blue", b"green")
    ...     client.get(b"name"), client.counter(b"visits").value(), sorted(client.set(b"tags").members())
    2
    2
    (b'Ada', 2, [b'blue', b'green'])
    """

    _transport = _Transport

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def lock(self, key: bytes, *, ttl: Duration, wait: Duration | None = None) -> Lock:
        """A lock that one client holds at a time, in all regions, for at most `ttl` seconds unless it is extended.

        `wait`: how many seconds `with` waits for it (None: for ever), before it raises TimeoutError.
        """
        return Lock(self._send, key, ttl, wait)

    def watch(
        self,
        prefix: bytes = b"",
        *,
        cursor: str | bytes | None = None,
        snapshot: bool | str = False,
        retry_for: Duration | None = 60,
        full_state: bool = False,
    ) -> ChangeFeed:
        """The acknowledged changes, of all regions, to keys that begin with `prefix`, from now on.

        `cursor`: resume after an earlier feed's `cursor` instead, which may come from any node of any region.
        `snapshot`: unless it is "never", the feed lists all keys if delivered changes were lost with a region. With
        True or "initial" it also does so without a cursor, and with "when_needed" also if the cursor has expired.
        `retry_for`: for how many seconds the feed goes on trying when no node can serve it (None: for ever).
        `full_state`: send the whole key instead of each "update" and "ttl" event.

        Raises CursorError for a damaged cursor, and CursorExpiredError if the log was cut behind it.
        """
        from everwrite.client.feed import FeedRequests
        from everwrite.feed.consumer import ChangeFeed

        requests = FeedRequests(self, prefix, cursor, snapshot, retry_for, full_state)
        first = complete(requests.first())
        return ChangeFeed(lambda after, seconds: complete(requests.fetch(after, seconds)), requests.start, first)

    def session(self, token: bytes = b"") -> Session:
        """Calls that see what was read and written by earlier ones of the session, wherever they are carried out.

        `token`: go on with a session of another client, by its `Session.token`.
        """
        return Session(self, token)


class Session(_Calls, BaseSession[Blocking]):
    """A session of a client, with the same calls. Made by `Client.session`; for any number of threads.

    Each request carries a token of what the session has read and written; a node that lacks some of it waits for it,
    and when it doesn't come in time another node is asked, and at last `Behind` raised. So no read misses a write of
    the session or goes back behind what it has read, in whatever region; `keys` promises nothing of the kind.

    >>> import everwrite
    >>> with everwrite.Client(address) as client:
    ...     session = client.session()
    ...     session.put(b"seat", b"14C")
    ...     # Perhaps in another process, near another region:
    ...     client.session(session.token).get(b"seat")
    b'14C'
    """


class Pipeline(Recorder[_Calls]):
    """Commands that are sent together. Made by `Client.pipeline`; for one thread at a time.

    >>> import everwrite
    >>> client = everwrite.Client(address)
    >>> pipeline = client.pipeline()
    >>> city, hits = pipeline.get(b"city"), pipeline.counter(b"hits").increment()
    >>> pipeline.run()
    [None, 1]
    >>> city.value, hits.value
    (None, 1)
    >>> client.close()
    """

    def run(self, *, raise_errors: bool = True, **options: Unpack[Options]) -> list[Any]:
        """Send what is recorded, and return the results in order; then the pipeline is empty.

        The commands run one by one, and others may run in between. When some fail, the first
        error is raised, or, without `raise_errors`, errors are among the results.
        """
        return complete(self._client._send_recorded(self, raise_errors, options))
