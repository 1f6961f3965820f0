"""The interface between command handlers and the node that hosts them."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.conflicts.journal import Journal

__all__ = ["DEFERRED", "UNRESOLVED", "Handlers", "Host"]

Handlers = Mapping[str, Callable[["Client", list[bytes]], object]]
# Two further names among `Handlers`, which no command has. Their functions return the encoded reply, or None.
DEFERRED: Final = " deferred"  # takes the commands that have a handler in their row, but cannot run at once
UNRESOLVED: Final = " unresolved"  # takes the reads that have met a key with several values


class Host(Protocol):
    """What a node offers to the commands."""

    config: NodeConfig
    frontend: Frontend
    store: Database
    access: Access
    journal: Journal
    policies: Policies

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
