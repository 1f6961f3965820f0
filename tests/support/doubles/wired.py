"""A follower and two possible leaders, whose forwarded batches the test carries between their frontends."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support import eventually
from tests.support.differential import decode
from tests.support.doubles.leased import Batch, Leased
from tests.support.doubles.leveled import silent
from tests.support.serving import Peer, request, ticking


class Wired:
    """`nodes[0]` follows `nodes[1]` until `elect`. `carried`: the batches that it has sent."""

    def __init__(self, nodes: list[Leased], stack: ExitStack) -> None:
        self.nodes = nodes
        self.follower, self.leader = nodes[0], nodes[1]
        self.carried: list[Batch] = []
        self._stack = stack
        self._dead: set[int] = set()
        self._under_way: dict[int, int] = {}
        self.elect(1)

    def elect(self, member: int) -> None:
        for other in {1, 2} - {member}:
            self.nodes[other].follow(1)
        self.leader = self.nodes[member]
        self.leader.lead()
        self.follower.follow(member)

    def kill(self, member: int) -> None:
        """The follower loses its link to a node, and has no leader."""
        self._dead.add(member)
        self.follower.frontend.cluster.set_reachable(0b110 & ~(1 << member))
        self.follower.follow(None)
        for number in [number for number, at in self._under_way.items() if at == member]:
            del self._under_way[number]
            self.follower.frontend.batches.forward_lost(number, sent=True)

    def replicate(self, source: int, target: int) -> None:
        store, stream = self.nodes[target].host.store, self.nodes[source].host.store.open_stream({})
        while batch := stream.next_batch(1 << 20):
            store.apply(batch)
        stream.close()
        store.commit()
        self.nodes[target].frontend.log_grew()

    def connect(self, node: Leased | None = None) -> Peer:
        """A client, by default of the follower."""
        return self._stack.enter_context((node or self.follower).host.connect())

    def _carry(self) -> bool:
        moved = False
        for member, node in enumerate(self.nodes):
            if member not in self._dead:
                node.tick()
                node.acknowledge()
                node.tick()
            while member and node.served and member not in self._dead:
                number, replies, more, refused, _ = node.served.pop(0)
                self._under_way.pop(number, None)
                self.follower.frontend.batches.forwarded(number, replies, more=more, refused=refused)
                moved = True
        while self.follower.sent:
            batch = self.follower.sent.pop(0)
            self.carried.append(batch)
            frontend, moved = self.nodes[batch.member].frontend, True
            if batch.count:
                self._under_way[batch.number] = batch.member
                frontend.batches.serve_forward(
                    batch.number, batch.level, batch.protocol, batch.timeout_ns, batch.text, flags=batch.flags
                )
            else:
                frontend.batches.cancel(batch.number)
        return moved

    def settle(self, until: Callable[[], object] = lambda: True) -> None:
        """Carry batches and replies until none is left, and what is waited for has come."""

        def settled() -> bool:
            while self._carry():
                pass
            return bool(until())

        eventually(settled)

    def replies(self, peer: Peer, count: int) -> list[Any]:
        """The next replies of a client, decoded."""
        found: list[bytes] = []

        def complete() -> bool:
            found.extend(peer.arrived())
            return len(found) >= count

        self.settle(complete)
        return [decode(reply) for reply in found]

    def run(self, peer: Peer, script: str) -> list[Any]:
        """Send commands, separated by slashes, as one pipeline, and return their decoded replies."""
        commands = [request(*command.split()) for command in script.split("/")]
        peer.send(b"".join(commands))
        return self.replies(peer, len(commands))

    def block(self, command: str, node: Leased | None = None) -> Peer:
        """A new client that is blocked in a command."""
        node = node or self.follower
        peer, before = self.connect(node), node.count("blocked_clients")
        peer.send(request(*command.split()))
        self.settle(lambda: node.count("blocked_clients") > before)
        assert silent(peer)
        return peer


@contextmanager
def wired(path: Path) -> Iterator[Wired]:
    with ExitStack() as stack:
        yield Wired([Leased(stack.enter_context(ticking(path / str(number)))) for number in range(3)], stack)
