"""The client that blocks. What it decides is in `request`; here are sockets, threads and the methods."""

from __future__ import annotations

import select
import socket
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

from everwrite.client import commands
from everwrite.client.addresses import Address
from everwrite.client.commands import Command, Options
from everwrite.client.forks import PerProcess, disown, name_methods
from everwrite.client.locks import Lock
from everwrite.client.pipeline import Recorder, checked
from everwrite.client.pool import Idle
from everwrite.client.request import Answer, Discard, Effect, Forget, Lost, Open, Pause, Release, Talk, Unconnected
from everwrite.client.session import SessionState
from everwrite.client.settings import SCAN_PAGE, Addresses, Regions, Settings, all_in_use, closed_error
from everwrite.client.wire import RESET, Wire
from everwrite.errors import EverwriteError
from everwrite.util.quantities import Duration

__all__ = ["Client", "CounterClient", "MapClient", "Pipeline", "Session", "SetClient"]

P = ParamSpec("P")
T = TypeVar("T")

RECEIVE_BYTES = 1 << 16


class _Connection:
    """A socket and its side of the protocol."""

    def __init__(self, address: Address, seconds: float) -> None:
        self.wire = Wire(address)
        try:
            self._socket = socket.create_connection((address.host, address.port), max(seconds, 0.001))
        except (OSError, ValueError) as error:  # a name that can't be one is a ValueError
            raise Unconnected(f"can't connect: {getattr(error, 'strerror', None) or error}") from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.setblocking(False)
        self._poll = select.poll()

    def fileno(self) -> int:
        """The socket's descriptor; -1 once it is closed."""
        return self._socket.fileno()

    def stale(self) -> bool:
        """Whether there is something to read although nothing was asked: the end, most often."""
        self._poll.register(self._socket, select.POLLIN)
        return bool(self._poll.poll(0))

    def talk(self, effect: Talk) -> None:
        """Do what `Talk` says."""
        unsent = memoryview(effect.data)
        sent = False
        try:
            while True:
                # Replies are read while there is more to send, or both sides could end up waiting.
                if unsent:
                    with suppress(BlockingIOError):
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
            raise Lost(f"the connection broke: {error.strerror or error}", sent=sent) from error

    def _receive(self, sent: bool) -> None:
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise Lost("the connection was closed", sent=sent)
        self.wire.feed(data)

    def close(self, *, reset: bool = False) -> None:
        """Close the socket. With `reset` the server drops what it hasn't read yet instead of running it."""
        if reset:
            with suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        self._socket.close()


class _Pool:
    """The connections and routing state of one client in one process."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._requests = self._settings.requests(time.monotonic)
        self._idle: Idle[_Connection] = Idle(self._settings.connections_max)
        # Held while a request decides, never while it waits.
        self._lock = threading.Lock()
        self._free = threading.Semaphore(self._settings.connections_max)
        self.closing = threading.Event()
        self._open: weakref.WeakSet[_Connection] = weakref.WeakSet()  # idle or in use

    def forked(self) -> _Pool:
        """In a child: give up the inherited connections, and with them their request ids. Returns the new pool."""
        for connection in list(self._open):
            disown(connection.fileno())
        pool = _Pool(self._settings)
        pool._requests.router.inherit(self._requests.router)
        if self.closing.is_set():
            pool.closing.set()
        return pool

    def close(self) -> None:
        """Close the idle connections, and refuse further requests."""
        self.closing.set()
        with self._lock:
            idle = self._idle.drain()
        for connection in idle:
            connection.close()

    def statistics(self) -> dict[str, int]:
        """See `Client.statistics`."""
        with self._lock:
            return self._idle.statistics(self._requests)

    def run(
        self,
        wanted: Sequence[Command[Any]],
        options: Options,
        only: Address | None,
        session: SessionState | None,
    ) -> Answer:
        """Carry out one request; see `Requests.exchange`."""
        seconds, level = self._settings.call(options)
        until = time.monotonic() + seconds
        if not self._free.acquire(timeout=seconds):
            raise all_in_use(self._idle.limit, seconds)
        lease = _Lease(self)
        steps = self._requests.exchange(wanted, level, until, only, session)
        advance: Callable[[], Effect] = lambda: next(steps)  # noqa: E731  # what comes first, then every result
        try:
            while True:
                if self.closing.is_set():
                    raise closed_error()
                try:
                    with self._lock:
                        effect = advance()
                except StopIteration as done:
                    answer: Answer = done.value
                    return answer
                try:
                    result = lease.perform(effect)
                except (Unconnected, Lost, EverwriteError) as failure:
                    advance = partial(steps.throw, failure)
                else:
                    advance = partial(steps.send, result)
        finally:
            lease.discard()
            self._free.release()

    def connection(self, effect: Open) -> tuple[_Connection, bool]:
        while True:
            with self._lock:
                idle = self._idle.take(effect.address, effect.level, effect.token)
                closed = self._idle.start(len(self._requests.router.leaders)) if idle is None else []
            if idle is not None and not idle.stale():
                return idle, True
            if idle is None:
                break
            self.throw_away(idle)
        for connection in closed:
            connection.close()
        try:
            made = _Connection(effect.address, effect.until - time.monotonic())
        except BaseException:
            with self._lock:
                self._idle.end()
            raise
        self._open.add(made)
        return made, False

    def give_back(self, connection: _Connection) -> None:
        if self.closing.is_set():
            self.throw_away(connection)
            return
        with self._lock:
            self._idle.give(connection)

    def throw_away(self, connection: _Connection) -> None:
        with self._lock:
            self._idle.end()
        connection.close(reset=True)

    def forget(self, address: Address) -> None:
        with self._lock:
            gone = self._idle.forget(address)
        for connection in gone:
            connection.close()


class _Lease:
    """The connection that one request uses at the moment, if any."""

    def __init__(self, pool: _Pool) -> None:
        self._pool = pool
        self._held: _Connection | None = None

    def perform(self, effect: Effect) -> Any:
        """Do what the request asks for."""
        if isinstance(effect, Talk):
            assert self._held is not None
            return self._held.talk(effect)
        if isinstance(effect, Open):
            self._held, reused = self._pool.connection(effect)
            return self._held.wire, reused
        if isinstance(effect, Release):
            held, self._held = self._held, None
            if held is not None:
                self._pool.give_back(held)
        elif isinstance(effect, Discard):
            self.discard()
        elif isinstance(effect, Forget):
            self.discard()
            self._pool.forget(effect.address)
        elif isinstance(effect, Pause):
            self._pool.closing.wait(effect.seconds)
        return None

    def discard(self) -> None:
        """Close the connection, if there is one."""
        held, self._held = self._held, None
        if held is not None:
            self._pool.throw_away(held)


def _blocking(build: Callable[P, Command[T]]) -> Callable[Concatenate[_Calls, P], T]:
    @wraps(build)
    def method(self: _Calls, /, *args: P.args, **options: P.kwargs) -> T:
        return self._call(build(*args, **options))

    return method


def _of_key(build: Callable[Concatenate[bytes, P], Command[T]]) -> Callable[Concatenate[_KeyClient, P], T]:
    @wraps(build)
    def method(self: _KeyClient, /, *args: P.args, **options: P.kwargs) -> T:
        return self._client._call(build(self.key, *args, **options))

    return method


class _Calls(ABC):
    """The calls that a client and a session have in common; `_exchange` carries them out."""

    ping = _blocking(commands.ping)
    execute = _blocking(commands.execute)
    get = _blocking(commands.get)
    put = _blocking(commands.put)
    delete = _blocking(commands.delete)
    compare_and_set = _blocking(commands.compare_and_set)
    pop = _blocking(commands.pop)
    exists = _blocking(commands.exists)
    get_many = _blocking(commands.get_many)
    put_many = _blocking(commands.put_many)
    delete_many = _blocking(commands.delete_many)
    expire = _blocking(commands.expire)
    persist = _blocking(commands.persist)
    ttl = _blocking(commands.ttl)
    why = _blocking(commands.why)
    siblings = _blocking(commands.siblings)
    resolve = _blocking(commands.resolve)
    quota = _blocking(commands.quota)

    def reconcile(
        self, key: bytes, resolver: Callable[[Sequence[commands.Sibling]], bytes], /, **options: Unpack[Options]
    ) -> bytes | None:
        """The value of a key; when several were written concurrently, `resolver` makes one of them, which is
        written."""
        found = self.siblings(key, **options)
        if len(found.values) < 2:
            return found.values[0].value if found.values else None
        value = resolver(found.values)
        self.resolve(key, value, found.context, **options)
        return value

    def counter(self, key: bytes) -> CounterClient:
        """The counter at `key`; it exists from its first increment on."""
        return CounterClient(self, key)

    def set(self, key: bytes) -> SetClient:
        """The set at `key`; it exists while it has elements."""
        return SetClient(self, key)

    def map(self, key: bytes) -> MapClient:
        """The map at `key`; it exists while it has fields."""
        return MapClient(self, key)

    def pipeline(self) -> Pipeline:
        """Commands to send together; see `Pipeline.run`."""
        return Pipeline(self)

    def keys(self, prefix: bytes = b"", **options: Unpack[Options]) -> Iterator[bytes]:
        """Keys of every type that begin with `prefix`, in byte order; the options are for each page of them.

        All pages come from one node; when that fails in between, so does the iteration.
        """
        cursor, address = 0, None
        while True:
            page = commands.scan_page(cursor, commands.escape_pattern(prefix), SCAN_PAGE)
            [result], address = self._exchange([page], options, address)
            if isinstance(result, Exception):
                raise result
            cursor, found = result
            yield from found
            if not cursor:
                return

    def _call(self, command: Command[T]) -> T:
        [result], _ = self._exchange([command], command.options)
        if isinstance(result, Exception):
            raise result
        value: T = result
        return value

    @abstractmethod
    def _exchange(
        self, wanted: Sequence[Command[Any]], options: Options, only: Address | None = None
    ) -> tuple[list[Any], Address | None]:
        """Results or exceptions of some commands, and the node that answered; see `Requests.exchange`."""


class Client(_Calls):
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

    def __init__(
        self,
        addresses: Addresses | None = None,
        *,
        regions: Regions | None = None,
        home: str | None = None,
        timeout: Duration | None = None,
        connect_timeout: Duration | None = None,
        connections_max: int | None = None,
        consistency: str | None = None,
        request_ids: bool = True,
        learn_nodes: bool = True,
        username: str | None = None,
        password: str | None = None,
        name: str | None = None,
    ) -> None:
        self._settings = Settings.make(
            addresses,
            regions=regions,
            home=home,
            timeout=timeout,
            connect_timeout=connect_timeout,
            connections_max=connections_max,
            consistency=consistency,
            request_ids=request_ids,
            learn_nodes=learn_nodes,
            username=username,
            password=password,
            name=name,
        )
        self._pools = PerProcess(_Pool(self._settings))

    def __getstate__(self) -> Settings:
        return self._settings

    def __setstate__(self, settings: Settings) -> None:
        self._settings = settings
        self._pools = PerProcess(_Pool(settings))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections; calls that are under way end with an error. Idempotent."""
        self._pools.get().close()

    def statistics(self) -> dict[str, int]:
        """Counters and gauges by name: connections in use and idle, nodes known and those that failed lately,
        leaders known, whether another region than home is asked (1 or 0), retries so far."""
        return self._pools.get().statistics()

    def _exchange(
        self, wanted: Sequence[Command[Any]], options: Options, only: Address | None = None
    ) -> tuple[list[Any], Address | None]:
        return self._exchange_in(None, wanted, options, only)

    def _exchange_in(
        self, session: SessionState | None, wanted: Sequence[Command[Any]], options: Options, only: Address | None
    ) -> tuple[list[Any], Address | None]:
        answer = self._pools.get().run(wanted, options, only, session)
        return answer.results(), answer.address

    def lock(self, key: bytes, *, ttl: Duration, wait: Duration | None = None) -> Lock:
        """A lock that one client holds at a time, in all regions, for at most `ttl` seconds unless it is extended.

        `wait`: how many seconds `with` waits for it (None: for ever), before it raises TimeoutError.
        """
        return Lock(self, key, ttl, wait)

    def session(self, token: bytes = b"") -> Session:
        """Calls that see what was read and written by earlier ones of the session, wherever they are carried out.

        `token`: go on with a session of another client, by its `Session.token`.
        """
        return Session(self, token)


class Session(_Calls):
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

    def __init__(self, client: Client, token: bytes = b"") -> None:
        self._client = client
        self._state = SessionState(token)

    @property
    def token(self) -> bytes:
        """What the session has seen, as text for HTTP headers, cookies and other clients; empty at the beginning."""
        return self._state.token

    def reset(self) -> None:
        """Forget what was seen: for when nobody can tell any more what it was (`Behind`)."""
        self._state.forget()

    def _exchange(
        self, wanted: Sequence[Command[Any]], options: Options, only: Address | None = None
    ) -> tuple[list[Any], Address | None]:
        return self._client._exchange_in(self._state, wanted, options, only)


class _KeyClient:
    def __init_subclass__(cls) -> None:
        name_methods(cls)

    def __init__(self, client: _Calls, key: bytes) -> None:
        self._client = client
        self.key = key

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}>"


class CounterClient(_KeyClient):
    """A counter on a server: increments of all regions add up, each exactly once. Made by `Client.counter`."""

    increment = _of_key(commands.counter_increment)
    decrement = _of_key(commands.counter_decrement)
    value = _of_key(commands.counter_value)
    reset = _of_key(commands.clear)


class SetClient(_KeyClient):
    """An add-wins set on a server. Made by `Client.set`."""

    add = _of_key(commands.set_add)
    discard = _of_key(commands.set_discard)
    contains = _of_key(commands.set_contains)
    members = _of_key(commands.set_members)
    size = _of_key(commands.set_size)
    clear = _of_key(commands.clear)


class MapClient(_KeyClient):
    """A map of fields to bytes on a server; a field may also be counted up. Made by `Client.map`."""

    get = _of_key(commands.map_get)
    get_many = _of_key(commands.map_get_many)
    put = _of_key(commands.map_put)
    set = _of_key(commands.map_set)
    discard = _of_key(commands.map_discard)
    increment = _of_key(commands.map_increment)
    contains = _of_key(commands.map_contains)
    items = _of_key(commands.map_items)
    size = _of_key(commands.map_size)
    clear = _of_key(commands.clear)


class Pipeline(Recorder):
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

    def __init__(self, client: _Calls) -> None:
        super().__init__()
        self._client = client

    def run(self, *, raise_errors: bool = True, **options: Unpack[Options]) -> list[Any]:
        """Send what is recorded, and return the results in order; then the pipeline is empty.

        The commands run one by one, and others may run in between. When some fail, the first
        error is raised, or, without `raise_errors`, errors are among the results.
        """
        wanted, laters = self.take()
        results, _ = self._client._exchange(wanted, options)
        for later, result in zip(laters, results, strict=True):
            later.settle(result)
        return checked(results) if raise_errors else results
