"""What the blocking and the asynchronous client share: settings, sessions, and calls of several steps."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from ssl import SSLContext
from typing import Any, ClassVar, TypeVar, Unpack

from everwrite.client import commands
from everwrite.client.addresses import Address, parse_database, parse_target
from everwrite.client.commands import Command, Options, level_of
from everwrite.client.forks import PerProcess
from everwrite.client.modes import Mode, operation, procedure
from everwrite.client.operations import Operations
from everwrite.client.pipeline import Recorder, checked
from everwrite.client.pool import Pool, Transport
from everwrite.client.request import Answer
from everwrite.client.session import SessionState
from everwrite.client.settings import (
    CONNECT_SECONDS,
    SCAN_PAGE,
    TIMEOUT_SECONDS,
    Addresses,
    Regions,
    Settings,
    count_option,
    seconds_option,
)
from everwrite.client.tls import FILE_OPTIONS, Tls
from everwrite.errors import ConfigError
from everwrite.util.quantities import Duration
from everwrite.util.tls import File

__all__ = ["BaseClient", "BaseSession", "Calls", "KeyScan"]

T = TypeVar("T")


class Calls(Operations[Mode], ABC):
    """The calls of a client or a session."""

    ping = operation(commands.ping)
    compare_and_set = operation(commands.compare_and_set)

    @procedure
    async def reconcile(
        self, key: bytes, resolver: Callable[[Sequence[commands.Sibling]], bytes], /, **options: Unpack[Options]
    ) -> bytes | None:
        """The value of a key. If it has several concurrent values, `resolver` merges them and the result is written."""
        found = await self._send(commands.siblings(key, **options))
        if len(found.values) < 2:
            return found.values[0].value if found.values else None
        value = resolver(found.values)
        await self._send(commands.resolve(key, value, found.context, **options))
        return value

    async def _send(self, command: Command[T]) -> T:
        answer = await self._exchange([command], command.options)
        result: T = checked(answer.results())[0]
        return result

    async def _send_recorded(self, pipeline: Recorder[Any], raise_errors: bool, options: Options) -> list[Any]:
        wanted, laters = pipeline.take()
        results = (await self._exchange(wanted, options)).results()
        for later, result in zip(laters, results, strict=True):
            later.settle(result)
        return checked(results) if raise_errors else results

    @abstractmethod
    async def _exchange(self, wanted: Sequence[Command[Any]], options: Options, only: Address | None = None) -> Answer:
        """Send commands; see `Requests.exchange`."""


class KeyScan:
    """The pages of the keys with a prefix. A cursor belongs to one node, so all pages come from the first one's."""

    def __init__(self, calls: Calls[Any], prefix: bytes, options: Options) -> None:
        self._calls = calls
        self._pattern = commands.escape_pattern(prefix)
        self._options = options
        self._cursor = 0
        self._address: Address | None = None
        self.done = False

    async def next_page(self) -> list[bytes]:
        """The next keys, possibly none. Sets `done` with the last page."""
        page = commands.scan_page(self._cursor, self._pattern, SCAN_PAGE)
        answer = await self._calls._exchange([page], self._options, self._address)
        found: tuple[int, list[bytes]] = checked(answer.results())[0]
        self._cursor, keys = found
        self._address, self.done = answer.address, not self._cursor
        return keys


class BaseClient(Calls[Mode]):
    """A client's settings, and its pool in each process. `Client` describes the arguments."""

    _transport: ClassVar[type[Transport]]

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
        password: str | bytes | None = None,
        name: str | None = None,
        database: int | None = None,
        ssl: bool | SSLContext | None = None,
        ssl_ca_certs: File | None = None,
        ssl_certfile: File | None = None,
        ssl_keyfile: File | None = None,
    ) -> None:
        # Arguments go before the URL's options, which go before the defaults.
        target = parse_target(addresses, regions, home)
        told = dict(target.options or {})
        self._settings = Settings(
            target=target,
            learn_nodes=learn_nodes,
            name=name or told.pop("name", None),
            username=target.username if username is None else username,
            password=target.password if password is None else password,
            timeout=seconds_option("timeout", timeout, told.pop("timeout", None), TIMEOUT_SECONDS),
            connect_timeout=seconds_option(
                "connect_timeout", connect_timeout, told.pop("connect_timeout", None), CONNECT_SECONDS
            ),
            connections_max=count_option("connections_max", connections_max, told.pop("connections_max", None)),
            consistency=level_of(consistency or told.pop("consistency", None)),
            request_ids=request_ids,
            database=target.database if database is None else parse_database(database),
            tls=Tls.make(ssl, (ssl_ca_certs, ssl_certfile, ssl_keyfile), told, required=target.tls),
        )
        told.pop("name", None)
        told.pop("consistency", None)
        if told:
            raise ConfigError(
                f"URL option {next(iter(told))!r}: the options are timeout, connect_timeout, connections_max, "
                f"consistency and name, and for TLS {', '.join(FILE_OPTIONS)}"
            )
        self._pools = PerProcess(Pool(self._settings, self._transport))

    def __getstate__(self) -> tuple[Settings, bool]:
        return self._settings, self._pools.get().stays_home

    def __setstate__(self, state: tuple[Settings, bool]) -> None:
        self._settings, stays_home = state
        self._pools = PerProcess(Pool(self._settings, self._transport))
        self.stay_home(stays_home)

    @procedure
    async def close(self) -> None:
        """Close all connections; calls that are under way end with an error. Idempotent."""
        await self._pools.get().close()

    def statistics(self) -> dict[str, int]:
        """Counters and gauges by name: connections in use and idle, nodes known and those that failed lately,
        leaders known, whether another region than home is asked (1 or 0), retries so far."""
        return self._pools.get().statistics()

    def stay_home(self, enabled: bool = True) -> None:
        """Turn failover to other regions off, or with `enabled=False` on again.

        Calls then fail while the home region is down. Use it with regional keys, of which each region has its own.
        """
        self._pools.get().stay_home(enabled)

    async def _exchange(self, wanted: Sequence[Command[Any]], options: Options, only: Address | None = None) -> Answer:
        return await self._pools.get().run(wanted, options, only, None)


class BaseSession(Calls[Mode]):
    """Calls that carry a session token over the connections of a client."""

    def __init__(self, client: BaseClient[Mode], token: bytes = b"") -> None:
        self._client = client
        self._state = SessionState(token)

    @property
    def token(self) -> bytes:
        """What the session has seen, as text for HTTP headers, cookies and other clients; empty at the beginning."""
        return self._state.token

    def reset(self) -> None:
        """Forget what was seen: for when nobody can tell any more what it was (`Behind`)."""
        self._state.forget()

    async def _exchange(self, wanted: Sequence[Command[Any]], options: Options, only: Address | None = None) -> Answer:
        return await self._client._pools.get().run(wanted, options, only, self._state)
