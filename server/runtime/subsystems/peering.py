"""The connections with other nodes: the replicator's transport, and waits for acknowledgements."""

from collections.abc import Callable
from typing import Final

import trio

from everwrite.server.common.settings import certs
from everwrite.server.replication.replicator.network.kafka_carrier import kafka_tunnel
from everwrite.server.replication.replicator.network.transport import Transport
from everwrite.server.requests.rpc.outbound import Outbound
from everwrite.server.runtime.subsystems.core import Core

__all__ = ["Peering"]


SWEEP_INTERVAL_SECONDS: Final = 1.0


class Peering:
    """Connects the replicator to the node's peers."""

    def __init__(self, core: Core) -> None:
        config, store = core.config, core.store
        self._replicator = replicator = core.replicator
        self._waits: dict[int, tuple[Callable[[int], object], Callable[[], bool]]] = {}
        self._swept_at = trio.current_time()
        self.transport = Transport(
            replicator,
            commit=store.commit,
            commit_blocks=config.durability == "always",
            server_context=certs.server_context(config.certs) if config.certs is not None else None,
            client_context=certs.client_context(config.certs) if config.certs is not None else None,
            on_resolve=self._resolved,
            tunnel=kafka_tunnel(config),
            on_overuse=core.overuse.note,
        )
        self.outbound = Outbound(self.transport)

    def wait_for_regions(
        self,
        timestamp: int,
        regions: int,
        timeout_seconds: float,
        done: Callable[[int], object],
        gone: Callable[[], bool],
    ) -> None:
        """Call `done(n)` later, once: `n` other regions hold this node's updates up to `timestamp`.

        It is at least `regions`, or less after `timeout_seconds`. When `gone()` has become true it need not.
        """
        self._waits[self.transport.wait(timestamp, regions, timeout_seconds)] = done, gone

    def sweep_waits(self) -> None:
        """Forget the waits of clients that have gone, at most once a second: a wait may last an hour."""
        if not self._waits or trio.current_time() < self._swept_at + SWEEP_INTERVAL_SECONDS:
            return
        self._swept_at = trio.current_time()
        for token in [token for token, (_, gone) in self._waits.items() if gone()]:
            self._replicator.waits.cancel(token)
            del self._waits[token]

    def _resolved(self, token: int, regions: int) -> None:
        # Resolved at the very moment at which it was found to be gone: then it isn't there any more.
        done, _ = self._waits.pop(token, (None, None))
        if done is not None:
            done(regions)
