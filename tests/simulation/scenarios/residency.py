"""Residency rules change amid faults. Every acknowledged write must reach the allowed regions, and no other."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from everwrite.crdt.clock import covers
from everwrite.errors import ConfigError, EverwriteError, WriteTimeout
from everwrite.server.common.placement.residency import Phase
from everwrite.server.common.settings.global_settings import parse_pairs
from everwrite.server.common.util.cadence import IDLE_SECONDS
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.replication.protocol.catchup.saved_resyncs import SUSPENDED_SECONDS_MAX
from tests.simulation.harness.cluster import ClusterNode, ClusterScenario
from tests.simulation.harness.disks import DATA
from tests.support.markers import Frames, contains
from tests.support.native import MemoryFiles

# Each is the start of some keys and of their members. The last has no rule.
MARKERS = (b"a:MARKER", b"b:MARKER", b"c:MARKER")
KEYS = [marker + b"%d" % number for marker in MARKERS for number in range(4)]


async def _at_once(function, *arguments):
    await trio.sleep(0.01)
    return function(*arguments)


class ResidencyNode(ClusterNode):
    def begin(self):
        super().begin()
        self.agent, self._frames = self.path.regions.residency, defaultdict(Frames)
        self.agent.shredding.offload = _at_once
        # Here the replicator runs outside the event loop.
        self.path.regions.homes.table._clock = lambda: self.steady
        followers = self.residency.followers
        followers[followers.index(self.agent.wake)] = partial(self.world.after, 0.0, self.path.run, self.agent.wake)
        self.world.after(IDLE_SECONDS, self._expire, self.life)

    def _expire(self, life):
        if self._lives(life):
            self.world.after(IDLE_SECONDS, self._expire, life)
            if self.awake:
                self.perform(self.replicator.expire(self.enter(), 1000)[1])

    @property
    def residency(self):
        return self.replicator.membership.residency

    def expects(self, code):
        return code in ("RESIDENCY", "CROSSSLOT") or super().expects(code)

    def forbidden(self):
        """The markers that the rules keep out of its region, unless they are changing."""
        residency = self.residency
        holds = residency.plan.phase is Phase.DONE
        return [marker for marker in MARKERS if holds and not residency.allows(residency.region, marker)]

    def receive(self, number, data):
        frames = [*self._frames[number].feed(data)] if self.missed is None and number in self.connections else []
        super().receive(number, data)
        # A rule that changes again is announced ahead of the data, but the announcement may wait for its turn.
        if frames and self.up and self.residency.plan.epoch == self.scenario.epoch():
            for marker in self.forbidden():
                assert not any(contains(frame, marker) for frame in frames), f"{self} got {marker}: {frames}"

    def files_with(self, marker):
        files = self.disk.files
        paths = [
            f"{DATA}/{folder}/{name}" for folder in ("wal", "tables") for name in files.listdir(f"{DATA}/{folder}")
        ]
        return [path for path in paths if contains(files.read_file(path), marker)]


class ResidencyScenario(ClusterScenario):
    sizes = ((1, 1), (1, 1, 1), (1, 1, 1), (1, 1, 1, 1), (3, 1, 1), (3, 2), (4, 1, 1))
    think_seconds = 1.2

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.present, self.absent, self.seen_epoch = defaultdict(set), defaultdict(set), 0

    def make_node(self, disk):
        node = ResidencyNode(self, disk, self._region_of[disk.number - 1])
        node.settings = replace(node.settings, collection_interval=1.0, leaving_patience=3.0)
        self.regions[node.identity.region].append(node)
        return node

    def epoch(self):
        self.seen_epoch = max(self.seen_epoch, *(node.residency.plan.epoch for node in self.nodes if node.up))
        return self.seen_epoch

    def request(self, node):
        random, key = self.random, self.random.choice(KEYS)
        if random.random() < 0.15:
            self.change_rules(node)
        elif random.random() < 0.05 and node.awake:
            node.enter()
            node.store.compact(keep_log=random.random() < 0.5)
        elif self.present[key] and random.random() < 0.3:
            member = random.choice(sorted(self.present[key]))
            self.present[key].remove(member)
            self.send(node, [[b"SREM", key, member]], partial(self._note, self.absent[key], member))
        else:
            member = b"%s/%d" % (key, self.operations)
            self.send(node, [[b"SADD", key, member]], partial(self._note, self.present[key], member))

    def _note(self, members, member, replies):
        if replies == [1]:
            members.add(member)

    def change_rules(self, node):
        allowed = self.random.sample(sorted(self.regions), self.random.randrange(len(self.regions)))
        path = f"buckets.{self.random.choice('ab')}:.regions"
        wish = Wish({path: ",".join(sorted(allowed)) or None})
        regret_seconds = self.random.choice([None, None, 0.0, 0.2])

        async def change(regions):
            with suppress(ConfigError, WriteTimeout):
                before = regions.configuration.document.settings.get(path)
                await regions.configuration.change(wish)
                self.world.tell(f"{node} has set {wish.changes}")
                if regret_seconds is not None:
                    await trio.sleep(regret_seconds)
                    await regions.configuration.change(Wish({path: before}))
                    self.world.count("withdrawals")

        self.administer(node, "attempts", change)

    def do(self, action, at=0):
        """Run an operator's action, and return its result or raise its error."""
        node, outcome = self.nodes[at], []

        async def act():
            try:
                outcome.append(await action(node.path.regions))
            except EverwriteError as error:
                outcome.append(error)

        node.path.start_soon(act)
        while not outcome:
            self.wait(0.05)
        if isinstance(outcome[0], Exception):
            raise outcome[0]
        return outcome[0]

    def configure(self, *pairs, settle=True):
        self.do(lambda regions: regions.configuration.change(Wish(parse_pairs(pairs))))
        self.wait(1.0)
        if settle:
            self.settle()

    def call(self, at, *commands):
        """The last reply; an error as text."""
        replies = []
        self.nodes[at].path.send_pipeline(
            [each.split() if isinstance(each, bytes) else each for each in commands], 0, 2.0, replies.extend
        )
        while not replies:
            self.wait(0.02)
        return str(replies[-1]) if isinstance(replies[-1], Exception) else replies[-1]

    def differences(self):
        return "; ".join(f"{n}: {n.agent.status()} {n.residency.own} {self._wrong(n)}" for n in self.nodes if n.up)

    def _wrong(self, node):
        wrong = {}
        for key in KEYS:
            if node.identity[1:] in node.replicator.membership.holders_of(key):
                members = set(node.store.set(key))
                wrong[key] = self.present[key] - members | self.absent[key] & members
        return {key: members for key, members in wrong.items() if members}

    def agree(self):
        def is_done(node):
            own, status = node.residency.own, node.agent.status()
            current = own.plan.order[:2] == (self.epoch(), Phase.DONE) and not (own.surveys or own.dirty)
            return node.awake and current and (status is None or status["hold"]) and not self._wrong(node)

        return all(map(is_done, self.nodes))

    def check(self):
        self._check_collection()
        self._replace_disk()
        for node in self.nodes:
            node.replicator.filling.repair(dry_run=False, thorough=True)
        self.wait(5.0)
        self.settle()
        self.world.count("changes of rules", self.epoch())
        for node in self.nodes:
            for marker in MARKERS:
                found = node.files_with(marker)
                assert not (found and marker in node.forbidden()), f"{node} has {marker} in {found}"
                self.world.count("markers in allowed regions" if found else "clean disks")

    def collection_deadline(self, seconds):
        """When garbage collection counts as stuck. It waits for a suspended resync until that expires."""
        peers = [peer for node in self.nodes if node.up for peer in node.replicator.peers]
        is_held = any(peer.transfers.resync is not None for peer in peers)
        return self.world.now + seconds + SUSPENDED_SECONDS_MAX * is_held

    def _check_collection(self):
        """The horizon passes a write that some regions get only as a placeholder."""
        self.wait(3.0)
        self.settle()
        node = next(each for each in self.nodes if MARKERS[0] not in each.forbidden())
        self.ask(node, b"SADD", KEYS[0], b"last")
        self.present[KEYS[0]].add(b"last")
        self.wait(1.0)
        written = max((each.store.kept_context(KEYS[0]) for each in self.nodes), key=len)
        end = self.collection_deadline(60.0)
        while not all(covers(each.store.horizon, written) for each in self.nodes):
            assert self.world.now < end, "garbage collection is stuck"
            self.wait(0.5)

    def _replace_disk(self):
        """A new store gets resyncs from all regions, of which only some have its keys."""
        node = self.random.choice(self.nodes)
        if all(node.replicator.membership.holders_of(key) != [node.identity[1:]] for key in KEYS):
            self.replace_store(node)
            self.wait(1.0)
            self.settle()

    def replace_store(self, node):
        self.world.count("new stores")
        node.crash()
        node.disk.files, node.disk.number = MemoryFiles(), node.disk.number + 100
        node.files.clear()
        node.start()
