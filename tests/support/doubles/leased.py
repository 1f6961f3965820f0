"""Frontends of a region with leases. The test is the lease machine, the network and the replicas."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from tests.support.doubles.leveled import HELD, Leveled
from tests.support.serving import Serving

BITS = 4
PARTITIONS = 1 << BITS
ALL = (1 << PARTITIONS) - 1


class Batch(NamedTuple):
    number: int
    member: int
    level: int
    protocol: int
    timeout_ns: int
    count: int
    text: bytes
    flags: int
    tenure: int = 0
    clients: bytes = b""


class Leased(Leveled):
    """One of three nodes that hold every key. `sent`: its batches; `served`: its replies to batches."""

    def __init__(self, host: Serving, *, timeout_seconds: float = 3600.0) -> None:
        super().__init__(host, timeout_seconds=timeout_seconds)
        self.frontend = host.frontend
        self.sent: list[Batch] = []
        self.served: list[tuple[int, bytes, bool, str, int]] = []
        host.peers.send_batch = lambda *batch: self.sent.append(Batch(*batch))
        host.peers.on_served = lambda *reply: self.served.append(reply)
        everyone = [0b111] * PARTITIONS
        self.frontend.cluster.set_ring(1, BITS, b"\xff\xff", everyone, everyone, [0] * PARTITIONS)
        self.acknowledge(0)
        self.frontend.cluster.set_routes([[0, 1, 2]] * PARTITIONS)
        self.frontend.cluster.set_reachable(0b110)
        self.follow(None)

    def acknowledge(self, timestamp: int | None = None) -> None:
        """A follower holds this node's writes up to `timestamp`; None: all of them."""
        self.frontend.cluster.set_members(
            0b111, [HELD, self.host.store.last_timestamp if timestamp is None else timestamp, 0]
        )

    def lead(self, *, catching_up: int = 0) -> None:
        self.frontend.cluster.set_leaders(True, (ALL, ALL, ALL, catching_up), {}, {})
        self.renew(3600)

    def renew(self, seconds: float, ceiling: int = HELD) -> None:
        self.frontend.cluster.renew_lease(time.monotonic_ns() + int(seconds * 1e9), ceiling)

    def follow(self, member: int | None) -> None:
        self.frontend.cluster.set_leaders(True, (0, 0, 0, 0), {} if member is None else {member: ALL}, {})

    def carry_to(self, leader: Leased, meanwhile: Callable[[], object] = lambda: None) -> Batch:
        """Have `leader` run this node's next batch, and bring the replies back."""
        self.tick(lambda: self.sent)
        batch = self.sent.pop(0)
        leader.frontend.batches.serve_forward(
            1, batch.level, batch.protocol, batch.timeout_ns, batch.text, flags=batch.flags
        )
        leader.tick()
        meanwhile()
        leader.acknowledge()
        leader.tick(lambda: leader.served)
        _, replies, more, refused, _ = leader.served.pop()
        self.frontend.batches.forwarded(batch.number, replies, more=more, refused=refused)
        self.tick()
        return batch
