"""Clients of all regions share a few keys at GLOBAL_QUORUM or SERIAL. Their histories must be linearizable."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace
from typing import Any

from everwrite.server.common.settings.node_config import Bucket
from tests.reference.linearizability import Operation, violation
from tests.reference.serial_history import Call, explained
from tests.simulation.harness.cluster import ClusterNode, ClusterScenario
from tests.simulation.harness.request_path import may_have_run

READ = (b"GET",)


class GlobalScenario(ClusterScenario):
    """Reads and writes of registers. `calls`: by key and number, those that took effect or may have."""

    buckets = (Bucket("k:", consistency="GLOBAL_QUORUM"),)

    def begin(self) -> None:
        self.keys = [b"k:a", b"k:b", b"k:c"][: self.random.randint(1, 3)]
        self.calls = defaultdict[bytes, dict[int, Call]](dict)
        self.seen: dict[bytes, Any] = {}
        self.number, self.is_short = 0, self.operations <= 300
        super().begin()

    def words(self, key: bytes) -> tuple[bytes, ...]:
        """A command, without its key."""
        return self.random.choice([READ, (b"SET", b"%d" % self.number)])

    def request(self, node: ClusterNode) -> None:
        self.number += 1
        number, key = self.number, self.random.choice(self.keys)
        calls, call = self.calls[key], Call(self.words(key), None, self.world.now, math.inf)

        def done(replies: list[Any]) -> None:
            if not isinstance(reply := replies[0], Exception):
                calls[number], self.seen[key] = replace(call, reply=reply, end=self.world.now), reply
            elif not may_have_run(reply):
                calls.pop(number, None)

        if call.words != READ:
            calls[number] = call
        self.send(node, [[call.words[0], key, *call.words[1:]]], done)

    def check(self) -> None:
        """A last read of each key is part of its history."""
        for key, calls in self.calls.items():
            start = self.world.now
            calls[0] = Call(READ, self.ask(self.nodes[0], b"GET", key), start, self.world.now)
            self.world.count("unknown outcomes", sum(call.end == math.inf for call in calls.values()))
            found = self.violation([*calls.values()])
            assert found is None, f"the history of {key!r} is not linearizable: {found}"

    def violation(self, calls: list[Call]) -> str | None:
        reads = [Operation(False, call.reply, call.start, call.end) for call in calls if call.words == READ]
        writes = [Operation(True, call.words[1], call.start, call.end) for call in calls if call.words != READ]
        return violation(reads + writes)


class SerialScenario(GlobalScenario):
    """A counter, and conditional writes."""

    buckets = (Bucket("k:", consistency="SERIAL"),)

    def words(self, key: bytes) -> tuple[bytes, ...]:
        new, old = b"%d" % self.number, b"%d" % max(1, self.number - self.random.randint(1, 8))
        if key == b"k:a":
            # In long histories the checker would have too many orders to try.
            other = (b"SET", new, b"GET") if self.is_short else (b"GETDEL",)
            return self.random.choice([(b"INCR",), (b"INCR",), READ, (b"GETDEL",), other])
        conditions = (), (b"XX",), *[(b"NX",), (b"IFEQ", self.seen.get(key) or old)] * 2
        return self.random.choice([READ, READ, (b"GETDEL",), *((b"SET", new, *each, b"GET") for each in conditions)])

    def violation(self, calls: list[Call]) -> str | None:
        return None if explained(calls) else "no order explains its replies"
