"""The settings of both clients, their defaults, and their parsing."""

import math
import os
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from everwrite.client.addresses import Address, Target
from everwrite.client.commands import Options, level_of
from everwrite.client.request import Requests
from everwrite.client.router import Router
from everwrite.client.tls import Tls
from everwrite.client.wire import Identity
from everwrite.errors import ClosedError, ConfigError, DeadlineError, Outcome
from everwrite.util.quantities import Duration, plural, to_seconds

__all__ = ["SCAN_PAGE", "Settings", "all_in_use", "closed_error", "count_option", "seconds_option"]

Addresses = str | Iterable[str | Address]
Regions = Mapping[str, Sequence[str | Address]]

TIMEOUT_SECONDS = 5.0
CONNECT_SECONDS = 1.0
CONNECTIONS_MAX = 16
SCAN_PAGE = 512  # keys


@dataclass(frozen=True, slots=True)
class Settings:
    """A client's settings, whole and checked."""

    target: Target
    learn_nodes: bool
    name: str | None
    username: str | None
    password: str | bytes | None = field(repr=False)
    timeout: float
    connect_timeout: float
    connections_max: int
    consistency: str | None
    request_ids: bool
    database: int = 0
    tls: Tls | None = None

    def requests(self, now: Callable[[], float]) -> Requests:
        """New routing state for the requests of one client in this process."""
        router = Router(
            self.target.regions, self.target.home, random.Random(), learns=self.learn_nodes, database=self.database
        )
        name = f"everwrite-{os.getpid()}" if self.name is None else self.name
        identity = Identity(name, self.username, self.password, self.database)
        return Requests(router, identity, now, connect_seconds=self.connect_timeout, request_ids=self.request_ids)

    def call(self, options: Options) -> tuple[float, str | None]:
        """Timeout in seconds and level of one call. Raises ConfigError."""
        timeout = options.get("timeout")
        level = options.get("consistency")
        seconds = self.timeout if timeout is None else seconds_option("timeout", timeout, None, self.timeout)
        return seconds, self.consistency if level is None else level_of(level)


def all_in_use(connections: int, seconds: float) -> DeadlineError:
    """The error of a call for which no connection became free in time."""
    error = DeadlineError(
        f"the client's {plural(connections, 'connection was', 'connections were')} in use for {seconds:g} s: "
        "raise connections_max, or make fewer calls at once"
    )
    error.outcome = Outcome.NOT_APPLIED
    return error


def closed_error() -> ClosedError:
    """The error of a call on a closed client."""
    return ClosedError("the client is closed: make another")


def seconds_option(what: str, given: Duration | None, told: str | None, default: float) -> float:
    """A duration that is `given` as an argument, or else `told` by the URL. Raises ConfigError."""
    value: Duration = default if given is None and told is None else (told or "") if given is None else given
    seconds = math.nan
    with suppress(TypeError, ValueError):
        try:
            seconds = float(value)  # type: ignore[arg-type]  # in a URL, a bare number is seconds
        except TypeError, ValueError:
            seconds = to_seconds(value, what)
    if not 0 < seconds < math.inf:
        raise ConfigError(f"{what}={value!r}: expected seconds, more than 0, or a duration such as 500ms")
    return seconds


def count_option(what: str, given: int | None, told: str | None) -> int:
    """As `seconds_option`, for a number of connections."""
    value: int | str = CONNECTIONS_MAX if given is None and told is None else (told or "") if given is None else given
    try:
        count = int(value)
    except TypeError, ValueError:
        count = 0
    if count < 1:
        raise ConfigError(f"{what}={value!r}: expected a number of connections, at least 1")
    return count
