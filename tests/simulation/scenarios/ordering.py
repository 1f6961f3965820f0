"""Clients of all regions share a lock, a queue and two accounts that have a home, and a plain key under the lock.

Each client is a generator that yields commands, and sends each to another node of its region, as a pool does.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from itertools import count, pairwise
from typing import Final

from everwrite.server.common.settings.node_config import Bucket
from everwrite.server.requests.rpc.remote import request_of
from tests.simulation.harness.cluster import RUN_SECONDS_MAX, ClusterScenario
from tests.simulation.harness.request_path import may_have_run

PREFIX: Final = b"shared:"
LOCK, QUEUE, ACCOUNTS = b"shared:lock", b"shared:queue", (b"shared:{bank}a", b"shared:{bank}b")
GUARDED: Final = b"guarded"
TOTAL: Final = 10
RELEASE: Final = b"return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0"
NODE_LOST: Final = ConnectionError("WRITETIMEOUT the client's node has ended")


@dataclass(slots=True)
class Timed:
    """A value, and the times between which it was pushed, popped or written under the lock."""

    value: bytes
    start: float
    end: float = math.inf


class OrderingScenario(ClusterScenario):
    """Amid faults and moves of the home. `unknown` lists the errors that have left a write's outcome open."""

    buckets = (Bucket(PREFIX.decode(), home="r0"),)
    run_seconds = 12.0
    spared = ()  # nodes that get no clients

    def begin(self):
        self.turns, self.pushes, self.pops, self.transfers = [], [], [], []
        self.unknown, self.refused, self.answered_at = [], [], {}
        self.doubts, self.numbers, self.running, self.stopping = Counter(), count(1), 0, False
        super().begin()

    def faults(self):
        return *super().faults(), OrderingScenario.move

    def move(self):
        region = self.random.choice([*self.regions])
        self.administer(self.random.choice(self.nodes), "moves", lambda regions: regions.mover.move(PREFIX, region))

    def run(self):
        self.begin()
        self.start_clients()
        self._fault()
        self.wait(self.run_seconds)
        self.operations = 0
        self.finish()
        self.check()
        return self.world.counts

    def start_clients(self):
        for region in self.regions:
            for work in (self.locker, self.producer, self.consumer, self.banker):
                self.running += 1
                self._step(work(), (region, work.__name__), None)

    def finish(self):
        self.stopping = True
        self.settle()
        while self.running:
            assert self.world.now < RUN_SECONDS_MAX, "a client never got its reply"
            self.wait(0.5)
        self.settle()

    def _step(self, client, name, reply):
        try:
            words = client.send(reply)
        except StopIteration:
            self.running -= 1
        else:
            self.world.after(self.random.expovariate(50), self._send, client, name, words)

    def _send(self, client, name, words):
        nodes = [each for each in self.regions[name[0]] if each.up and each not in self.spared]
        if not nodes:
            self.world.after(0.5, self._send, client, name, words)
            return
        node, waiting = self.random.choice(nodes), [True]
        life = node.life

        def done(replies):
            if waiting and waiting.pop():
                [reply] = replies
                self.world.tell(f"{node}: {words[:2]} -> {reply}")
                if not isinstance(reply, Exception):
                    self.world.count("answered")
                    self.answered_at.setdefault(name, []).append(self.world.now)
                elif words[1] != GUARDED and words[0] not in (b"EW.VERSIONS", b"MGET"):
                    (self.unknown if may_have_run(reply) else self.refused).append((self.world.now, name, reply))
                self.world.after(0.2 * isinstance(reply, Exception), self._step, client, name, reply)

        def watch():
            if waiting and node.up and node.life == life:
                self.world.after(0.5, watch)
            else:
                done([NODE_LOST])

        self.world.count("requests")
        node.path.send_pipeline([words], 0, node.settings.request_timeout, done)
        watch()

    def _surely(self, *words):
        while isinstance(reply := (yield words), Exception):
            pass
        return reply

    def locker(self):
        while not self.stopping:
            token = b"%d" % next(self.numbers)
            if (reply := (yield b"SET", LOCK, token, b"NX")) == b"OK":
                self.turns.append(turn := Timed(b"", self.world.now))
                turn.value = b"%d" % (int((yield from self._surely(b"GET", GUARDED)) or 0) + 1)
                yield from self._surely(b"SET", GUARDED, turn.value)
                turn.end = self.world.now
            if reply == b"OK" or (isinstance(reply, Exception) and may_have_run(reply)):
                yield from self._surely(b"EVAL", RELEASE, b"1", LOCK, token)

    def producer(self):
        while not self.stopping:
            push = Timed(b"%d" % next(self.numbers), self.world.now)
            if not isinstance(reply := (yield b"RPUSH", QUEUE, push.value), Exception):
                push.end = self.world.now
            if push.end < math.inf or may_have_run(reply):
                self.pushes.append(push)

    def consumer(self):
        while not self.stopping:
            start = self.world.now
            if isinstance(reply := (yield b"LPOP", QUEUE), bytes):
                self.pops.append(Timed(reply, start, self.world.now))
            self.doubts["pops"] += isinstance(reply, Exception) and may_have_run(reply)

    def banker(self):
        """WATCH, MGET and EXEC. An account's value is its balance and the number of transfers."""
        while not self.stopping:
            versions = yield from self._surely(b"EW.VERSIONS", b"HISTORY", *ACCOUNTS)
            values = yield from self._surely(b"MGET", *ACCOUNTS)
            (first, number), (second, other) = (map(int, (each or b"%d 0" % (TOTAL // 2)).split()) for each in values)
            assert (first + second, number) == (TOTAL, other), f"half of a transfer is visible: {values}"
            moved = self.random.randint(-second, first)
            after = zip(ACCOUNTS, (first - moved, second + moved), strict=True)
            text = b"".join(request_of([b"SET", key, b"%d %d" % (balance, number + 1)]) for key, balance in after)
            if isinstance(reply := (yield b"EW.EXEC", b"0", text, versions, *ACCOUNTS), list):
                self.transfers.append(number + 1)
            self.doubts["transfers"] += isinstance(reply, Exception) and may_have_run(reply)

    def check(self):
        for one, following in pairwise(self.turns):
            assert one.end <= following.start, f"two clients held the lock: {one} and {following}"
        seen = [int(turn.value) for turn in self.turns]
        assert seen == list(range(1, len(seen) + 1)), f"a holder of the lock read stale data: {seen}"
        self._check_queue([Timed(each, math.inf) for each in self.ask(self.nodes[0], b"LRANGE", QUEUE, b"0", b"-1")])
        last = int((self.ask(self.nodes[0], b"GET", ACCOUNTS[0]) or b"0 0").split()[1])
        assert len({*self.transfers}) == len(self.transfers), f"two transfers used one balance: {self.transfers}"
        assert 0 <= last - len(self.transfers) <= self.doubts["transfers"], f"{last} transfers, of {self.transfers}"
        for name, done in (("turns", self.turns), ("pops", self.pops), ("transfers", self.transfers)):
            self.world.count(name, len(done))
        self.world.count("unknown outcomes", sum(reply is not NODE_LOST for _, _, reply in self.unknown))

    def _check_queue(self, left):
        pushed, taken = {push.value: push for push in self.pushes}, {each.value: each for each in self.pops + left}
        assert len(taken) == len(self.pops + left), "a job was pushed or popped twice"
        assert taken.keys() <= pushed.keys(), f"refused pushes have run: {taken.keys() - pushed.keys()}"
        lost = [value for value, push in pushed.items() if push.end < math.inf and value not in taken]
        assert len(lost) <= self.doubts["pops"], f"jobs are lost: {lost}"
        for value, pop in taken.items():
            passed = [each for each in taken if pushed[each].end < pushed[value].start and pop.end < taken[each].start]
            assert not passed, f"{value} has overtaken {passed}"
