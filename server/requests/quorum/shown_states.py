"""Joins key states of another region ahead of its log, so that this region's quorum reads find them."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from everwrite.errors import ReadTimeout, Unavailable, WriteTimeout
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.quorum.write_waits import await_writes
from everwrite.server.requests.rpc.rpc import seconds_until

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.global_quorum import GlobalQuorum

__all__ = ["ShownStates"]


@dataclass(slots=True, eq=False)
class ShownStates:
    """Stores such states at a quorum. `joined` is called after states were joined."""

    store: Database
    arrivals: Arrivals
    across: GlobalQuorum | None
    joined: Callable[[], object]

    async def show(
        self,
        keys: Sequence[bytes],
        states: list[bytes],
        level: Level,
        seconds: float,
        transactions: Mapping[int, int] = {},
        omitted: Mapping[bytes, Mapping[int, int]] = {},
    ) -> None:
        """Show here what was written there: to whoever reads these keys at a quorum, unless the level is ONE.

        The log must first bring the `transactions` of the states and, above ONE, the `omitted` writes.
        Raises `WriteTimeout`: it isn't shown in time.
        """
        across, deadline = self.across, trio.current_time() + seconds
        try:
            await self.arrivals.reach_transactions(transactions, seconds)
            if states:
                self.store.join_states(states)
                self.joined()
            if level is Level.ONE:
                return
            await await_writes(self.store, self.arrivals.reach_transactions, omitted, deadline)
            if across is not None:
                # Also when nothing is new: the answer may rest on a write that is still being shown.
                await across.publish(keys, seconds_until(deadline), omitted)
        except (ReadTimeout, Unavailable) as error:
            if level is Level.ONE:
                return
            received = error.received if isinstance(error, ReadTimeout) else error.alive
            raise WriteTimeout.counted(
                "written in the home region of the key, but too few local replicas acknowledged it in time: others may "
                "read the old value here until it has replicated",
                received,
                error.required,
            ) from None
