"""The interface between command handlers and the node that hosts them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.consistency import Level
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.conflicts.journal import Journal
    from everwrite.server.services.conflicts.resolvers import Resolvers

__all__ = ["Handlers", "Host"]

Handlers = Mapping[str, Callable[["Client", list[bytes]], object]]


class Leveled(Protocol):
    """Carries out a command, at the connection's level unless it gets another; answers later, by `frontend.reply`."""

    def __call__(self, client: Client, args: list[bytes], level: Level | None = None, /, *, within_ms: int = 0) -> None:
        """`within_ms`: what it reads mustn't be older (0: may be). Without `args` the ages are answered."""
        ...

    def home_of(self, words: Sequence[bytes], /) -> str | None:
        """The region that a command has to wait for, or go to, since it writes keys whose home that is."""
        ...


class Host(Protocol):
    """What a node offers to the commands."""

    @property
    def config(self) -> NodeConfig: ...
    @property
    def frontend(self) -> Frontend: ...
    @property
    def store(self) -> Database: ...
    @property
    def scatter(self) -> Callable[[Client, list[bytes]], None]:
        """Takes a listing or WAIT that involves several nodes; it answers later, by `frontend.reply`."""
        ...

    @property
    def access(self) -> Access: ...
    @property
    def journal(self) -> Journal: ...
    @property
    def policies(self) -> Policies: ...
    @property
    def resolvers(self) -> Resolvers: ...
    @property
    def intake(self) -> Leveled:
        """Takes the commands with keys that the reactor defers."""
        ...

    def status(self) -> Mapping[str, Any]: ...
    def wait_for_regions(
        self,
        timestamp: int,
        regions: int,
        timeout_seconds: float,
        done: Callable[[int], object],
        gone: Callable[[], bool],
    ) -> None:
        """Call `done(n)` once, now or later, in the trio thread.

        `n` is the number of other regions that have acknowledged this node's updates up to
        `timestamp`: at least `regions`, or fewer after `timeout_seconds`. A timestamp of 0 (the client
        has written nothing) is acknowledged by every region. Once `gone()` is true nobody waits for it.
        """
        ...
