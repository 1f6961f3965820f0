"""The regions of `global_world`, whose clients change keys at SERIAL."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

import trio

from everwrite.errors import ReadTimeout, Unavailable, WriteTimeout
from tests.reference.serial_history import Call, explained
from tests.simulation.global_world import SKEW_MS, World

SECONDS = 2.0


class SerialWorld(World):
    """See the module. `calls` is what clients saw, by key."""

    def __init__(self, seed: int, operations: int, skew_ms: int = SKEW_MS) -> None:
        super().__init__(seed, operations, skew_ms)
        self.calls: dict[bytes, list[Call]] = defaultdict(list)
        self.short = operations <= 300
        self.seen: dict[bytes, bytes | None] = {}

    def words(self, key: bytes) -> tuple[bytes, ...]:
        """A command, without its key."""
        if key == b"a":
            self.written += 1
            # In long histories the checker would have to try too much.
            other = (b"SET", b"%d" % self.written, b"GET") if self.short else (b"GETDEL",)
            return self.random.choice([(b"INCR",), (b"INCR",), (b"GET",), (b"GETDEL",), other])
        self.written += 1
        new, old = b"%d" % self.written, b"%d" % max(1, self.written - self.random.randint(1, 8))
        return self.random.choice(
            [
                (b"GET",),
                (b"GET",),
                (b"GETDEL",),
                (b"SET", new, b"GET"),
                (b"SET", new, b"NX", b"GET"),
                (b"SET", new, b"NX", b"GET"),
                (b"SET", new, b"XX", b"GET"),
                (b"SET", new, b"IFEQ", self.seen.get(key) or old, b"GET"),
                (b"SET", new, b"IFEQ", self.seen.get(key) or old, b"GET"),
            ]
        )

    async def client(self, keys: Sequence[bytes]) -> None:
        """Run commands, at any node, one after the other."""
        while self.operations > 0:
            self.operations -= 1
            await trio.sleep(self.random.expovariate(1 / 0.05))
            key, node = self.random.choice(keys), self.nodes[self.random.choice(sorted(self.nodes))]
            # The log spreads these.
            self.history[key]
            words = self.words(key)
            start, end, reply = trio.current_time(), math.inf, None
            try:
                with node.running():
                    node.at_its_time()
                    answer = await node.serial.operate([words[0], key, *words[1:]], SECONDS, 3)
                    reply = value_of(answer)
                    end = trio.current_time()
                    self.seen[key] = reply if isinstance(reply, bytes) else None
                    self.outcomes["done"] += 1
            except (Unavailable, ReadTimeout) as error:
                self.outcomes[type(error).__name__] += 1
                continue
            except WriteTimeout:
                pass
            if end == math.inf:
                self.outcomes["unknown"] += 1
                if words[0] == b"GET":
                    continue
            self.calls[key].append(Call(words, reply, start, end))

    def violation(self) -> str | None:
        found = [key for key, calls in self.calls.items() if not explained(calls)]
        return f"key {found[0]!r}: no order explains what its clients saw" if found else None


def value_of(reply: bytes) -> bytes | int | None:
    """A reply in RESP3: a bulk string, a number or nothing."""
    if reply.startswith(b"_"):
        return None
    if reply.startswith(b":"):
        return int(reply[1:])
    assert reply.startswith(b"$"), reply
    return reply.partition(b"\r\n")[2][:-2]
