"""Faults that hit a leader of a region of real processes."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing

from everwrite.client.leaders import partition_of_key
from everwrite.client.news import read_news
from tests.cluster.processes import READY_SECONDS, Node, Region
from tests.cluster.quorum_load import Client, Nemesis
from tests.support import eventually

__all__ = ["KINDS", "LeaderFaults", "leader_of"]

KINDS = ("kill", "pause", "isolate", "successor", "all", "ring")
# Long enough for the leader to run writes that its cut-off followers never get.
UNREPLICATED_SECONDS = 0.06


def leader_of(region: Region, key: str) -> Node:
    """The node that leads a key; waits until there is one."""

    def claimant() -> Node | None:
        for node in region.nodes:
            (text,) = client.call(node, ("INFO", "nodes"))
            known = read_news(text).leaders
            for leader in known.leaders if known else ():
                if leader.store == known.store and leader.partitions >> partition_of_key(key.encode(), known) & 1:
                    return node
        return None

    with closing(Client(protocol=2)) as client:
        return eventually(claimant, what=f"{key} has a leader")


class LeaderFaults:
    """Injects faults into a region that has links. Its links to other regions stay up."""

    def __init__(self, region: Region, rng: random.Random) -> None:
        assert region.links is not None
        self._region, self._links, self._rng = region, region.links, rng
        self._nemesis = Nemesis(region)

    def inject(self, kind: str, leader: Node, wait_served: Callable[[Sequence[Node]], None]) -> list[Node]:
        """Inject one fault and repair it; returns the nodes that it hit.

        `wait_served(nodes)` returns once these nodes serve their clients again.
        """
        nodes, others = self._region.nodes, self._others(leader)
        match kind:
            case "kill":
                self._kill(leader, [leader])
                wait_served(others)
                leader.start()
            case "pause":
                leader.process.send_signal(signal.SIGSTOP)
                try:
                    wait_served(others)
                finally:
                    leader.process.send_signal(signal.SIGCONT)
            case "isolate":
                self._cut(leader, others)
                wait_served(others)
                self._links.heal()
            case "successor":
                return [leader, self._kill_successor(leader, wait_served)]
            case "all":
                self._kill(leader, nodes)
                # In half of the cases the others elect a leader before the old one returns with its longer log.
                first = self._rng.choice((nodes, others))
                if len(nodes) > 3 and "os" in leader.options:
                    # Each replica may have lost writes, so those of a sharded region wait for all the others.
                    first = nodes
                for node in first:
                    node.launch()
                wait_served(first)
                if leader not in first:
                    leader.start()
                return nodes
            case "ring":
                for _ in ("add", "remove"):
                    self._nemesis.change_ring()
                return []
            case _:
                raise ValueError(f"unknown fault {kind!r}; choose from {KINDS}")
        return [leader]

    def _others(self, node: Node) -> list[Node]:
        return [each for each in self._region.nodes if each is not node]

    def _cut(self, leader: Node, followers: Sequence[Node]) -> None:
        for follower in followers:
            self._links.cut(leader.name, follower.name)

    def _kill(self, leader: Node, victims: Sequence[Node]) -> None:
        """Kill the victims when the end of the leader's log has reached all, some or none of its followers."""
        others = self._others(leader)
        if behind := self._rng.sample(others, self._rng.choice((0, len(others) - 1, len(others), len(others)))):
            self._cut(leader, behind)
            time.sleep(UNREPLICATED_SECONDS)
        for node in victims:
            node.background.process.kill()
        for node in victims:
            node.background.process.wait()
        self._links.heal()

    def _kill_successor(self, leader: Node, wait_served: Callable[[Sequence[Node]], None]) -> Node:
        """Depose the leader, and kill the next one as soon as it is elected. The third election needs the first."""
        others, dies = self._others(leader), self._rng.random() < 0.5
        with ExitStack() as stack:
            clients = {node: stack.enter_context(node.client()) for node in others}

            def elections(node: Node) -> int:
                return clients[node].info("replication")["elections_won"]

            before = {node: elections(node) for node in others}
            if dies:
                self._kill(leader, [leader])
            else:
                self._cut(leader, others)
            deadline = time.monotonic() + READY_SECONDS
            # A takeover is shorter than the polling interval of `eventually`.
            while not (successor := next((node for node in others if elections(node) > before[node]), None)):
                assert time.monotonic() < deadline, "no successor was elected"
            successor.background.process.kill()
        self._links.heal()
        if dies:
            leader.start()
        wait_served(self._others(successor))
        return successor.start()
