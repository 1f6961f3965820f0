"""Nodes and zones lose single links, some for the whole run, while a path remains between all nodes.

Replication and homed writes must resume within 10 s, no plain write may fail, and no role may flap (`LinkHistory`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from everwrite.server.common.settings.consistency import Level
from tests.simulation.checkers.progress import Stalled
from tests.simulation.harness.cluster import ClusterScenario
from tests.simulation.harness.cuts import Cut, draw_cut
from tests.simulation.harness.disks import Disk
from tests.simulation.harness.failover import FailoverNode
from tests.simulation.harness.scenario import SETTLE_SECONDS, Plan
from tests.simulation.harness.witness import WitnessSite
from tests.support.link_history import AT_ONE, RESUME_SECONDS, LinkHistory

PREFIX: Final = b"homed:"
# A cut outlasts every lease and timeout, so that a stall which begins late is found too.
CUT_SECONDS: Final = 14.0
HEALED_SECONDS: Final = 6.0
FLAPPING_SECONDS: Final = 30.0
PAUSE_SECONDS: Final = 0.4
CUTS_PER_RUN: Final = 2


class LinkScenario(ClusterScenario):
    """`r0` is the automatic home of `PREFIX`. Two regions have a witness."""

    nodes: list[FailoverNode]  # type: ignore[assignment]
    sizes = ((3, 3), (3, 3), (3, 3), (3, 1), (1, 3), (3, 3, 1), (4, 3))

    def make_plan(self) -> Plan:
        plan = super().make_plan()
        self.witness = WitnessSite(self.world) if plan.regions == 2 else None
        self.lasting: list[Cut] = []
        self._unheld: list[str] = []  # the beginnings of the roles that are not watched
        return plan

    def make_node(self, disk: Disk) -> FailoverNode:
        node = FailoverNode(self, disk, self._region_of[disk.number - 1])
        self.regions[node.identity.region].append(node)
        return node

    def begin(self) -> None:
        """Return once the home could fail over, and all clients are at work."""
        self.late_seconds = 0.002
        super().begin()
        while not self.world.counts.get("moves"):
            assert self.world.now < SETTLE_SECONDS, "the prefix gets no home"
            self.administer(self.nodes[0], "moves", lambda regions: regions.mover.move(PREFIX, "r0", automatic=True))
            self.wait(2.0)
        self._until(lambda: all(node.path.is_ready() for node in self.nodes), "every node is ready")
        self.seen = LinkHistory([node.name for node in self.nodes], lambda: self.world.now)
        for node in self.nodes:
            self._write(node, "plain", node.name, 0)
            self._write(node, "plain", node.name + AT_ONE, Level.ONE)
            self._write(node, "homed", node.name, 0)
            self._read(node)
        self._watch_roles()
        self._until(lambda: self.seen.has_progressed(0.0), "every client writes")
        self.wait(3.0)

    def run(self) -> dict[str, int]:
        self.begin()
        if self.random.random() < 0.5:
            self.suffer(cut := self._draw())
            cut.keep(self.network)
            self.lasting.append(cut)
        for _ in range(CUTS_PER_RUN - len(self.lasting)):
            cut = self._draw()
            if self.random.random() < 0.25:
                self.flap(cut, self.random.uniform(0.5, 7), self.random.uniform(0.5, 5))
            else:
                self.suffer(cut)
                self.heal(cut)
        self.check()
        return self.world.counts

    def check(self) -> None:
        assert not (found := self.seen.miscounts()), "; ".join(found)

    def _until(self, condition: Callable[[], bool], what: str) -> None:
        end = self.world.now + SETTLE_SECONDS
        while not condition():
            assert self.world.now < end, f"not within {SETTLE_SECONDS} s: {what}"
            self.wait(0.25)

    # Cuts.

    def _draw(self) -> Cut:
        """Holders of roles are hit more often."""
        holders = list(self.roles().values())
        nodes = [node for node in self.nodes for _ in range(1 + min(2, holders.count(node.name)))]
        return draw_cut(self, nodes, self.witness)

    def suffer(self, cut: Cut) -> None:
        cut.apply(self.network)
        self._observe(f"during {cut}", CUT_SECONDS)

    def heal(self, cut: Cut) -> None:
        cut.heal(self.network)
        self._observe(f"after {cut}", HEALED_SECONDS)

    def flap(self, cut: Cut, down_seconds: float, up_seconds: float) -> None:
        """Cut and heal the same links again and again."""
        period = down_seconds + up_seconds
        rounds = math.ceil(FLAPPING_SECONDS / period)
        for number in range(rounds):
            self.world.after(number * period, cut.apply, self.network)
            self.world.after(number * period + down_seconds, cut.heal, self.network)
        # Each reset ends the connection of whichever gateway follows the node, so no holder could keep that role.
        self._unheld = [f"gateway for {node} " for node in cut.near if cut.how.startswith("refused")]
        self._observe(f"during {cut}, for {down_seconds:g} s in every {period:g} s", rounds * period)

    def _observe(self, phase: str, seconds: float) -> None:
        """Let the phase last for so long, and then until everything has progressed once more."""
        start = self.world.now
        self.world.tell(f"== {phase}; {self.roles()}")
        self.wait(seconds)
        since = self.world.now
        while not self.seen.has_progressed(since) and self.world.now < since + RESUME_SECONDS + 1:
            self.wait(0.25)
        for line in self.seen.summary(start, self.world.now):
            self.world.tell(f"== {line}")
        if found := self.seen.violations(start, self.world.now):
            lasting = "".join(f", with the lasting cut {cut}" for cut in self.lasting)
            raise Stalled(f"from {start:.2f}, {phase}{lasting}: {'; '.join(found)}")

    # Clients.

    def _again(self, action: Callable[..., None], *arguments: Any) -> None:
        self.world.after(PAUSE_SECONDS * self.random.uniform(0.5, 1.5), action, *arguments)

    def _write(self, node: FailoverNode, kind: str, name: str, level: int) -> None:
        key = PREFIX + b"counter" if kind == "homed" else name.encode()

        def done(replies: list[Any]) -> None:
            self.world.tell(f"{node}: INCR {key!r} -> {replies[0]}")
            (self.seen.failed if isinstance(replies[0], Exception) else self.seen.wrote)(kind, name, replies[0])
            self._again(self._write, node, kind, name, level)

        node.path.send_pipeline([[b"INCR", key]], level, node.settings.request_timeout, done)

    def _read(self, node: FailoverNode) -> None:
        def done(replies: list[Any]) -> None:
            for writer, reply in zip(self.seen.writers, replies, strict=True):
                if not isinstance(reply, Exception):
                    self.seen.saw(writer, node.name, reply)
            self._again(self._read, node)

        commands = [[b"GET", writer.encode()] for writer in self.seen.writers]
        node.path.send_pipeline(commands, Level.ONE, node.settings.request_timeout, done)

    def _watch_roles(self) -> None:
        self.seen.held({role: name for role, name in self.roles().items() if not role.startswith((*self._unheld,))})
        self.world.after(0.25, self._watch_roles)

    def roles(self) -> dict[str, str]:
        """The current holder of each role. A role that is changing hands is left out."""
        claims, names = defaultdict[str, set[str]](set), {node.identity[1:]: node.name for node in self.nodes}
        for node in self.nodes:
            region = node.identity.region
            if node.leaders.leading & 1:  # in a sharded region, the first partition stands for all
                claims[f"leader of {region}"].add(node.name)
            for peer in node.replicator.peers:
                if peer.region != region and peer.receiver is not None and peer.receiver.session.hello is not None:
                    claims[f"gateway for {names[peer.region, peer.node]} in {region}"].add(node.name)
            claims["home"].add(node.path.routing.homes.table.newest(PREFIX).region)
        return {role: min(holders) for role, holders in claims.items() if len(holders) == 1}
