"""Bank, queue, list-append and stream transactions for the serializability checker. Sans-I/O.

A client's operation is a generator: it yields requests, and is sent their replies, decoded by `plain`.
"""

from __future__ import annotations

import itertools
import json
import random
from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence
from typing import Any, NamedTuple

from tests.support.models.sequential_redis import ERROR, PAST, Command
from tests.support.models.serializability import Transaction

__all__ = ["WORKLOADS", "Operation", "Request", "Workload", "plain"]

JOURNAL_TAIL = 16
FUTURE_MS = 4_000_000_000_000
SCRIPT = """
local replies, minimum = {}, tonumber(ARGV[2])
for i, command in ipairs(cjson.decode(ARGV[1])) do
    replies[i] = redis.pcall(unpack(command))
    if i == 2 and minimum and tonumber(replies[i] or 0) < minimum then break end
end
return replies
"""


def plain(reply: Any) -> Any:
    """A RESP2 reply in the form of the model's."""
    if isinstance(reply, list):
        return [plain(each) for each in reply]
    return ERROR if isinstance(reply, Exception) else reply.decode() if isinstance(reply, bytes) else reply


class Request(NamedTuple):
    """Commands to send together. The last one commits the `transaction`, if there is one."""

    pipeline: list[Command]
    transaction: Transaction | None = None

    def results(self, replies: list[Any]) -> list[Any] | None:
        """The replies to the transaction's commands; None if WATCH has aborted it."""
        return replies[-1] if self.pipeline[-1][0] in ("EXEC", "EVAL") else replies


Operation = Generator[Request, list[Any]]


class Workload(ABC):
    """Transactions on keys with the hash tag `tag`. Any number of clients may share it once `setup` has committed."""

    NAMES: tuple[str, ...]

    def __init__(self, tag: str) -> None:
        self.tag = tag
        self.journal, *self.keys = (f"{{{tag}}}{name}" for name in ("journal", *self.NAMES))
        self._numbers = itertools.count(1)

    def setup(self) -> Request:
        """The first transaction."""
        return self._multi(self._write(self._initial()))

    def snapshot(self, *, whole: bool = False) -> Request:
        """A read of every key, and of the journal's tail or the `whole` journal."""
        journal = ("LLEN", self.journal), ("LRANGE", self.journal, 0 if whole else -JOURNAL_TAIL, -1)
        return self._multi(Transaction(None, (*journal, *self._reads(), *(("PEXPIRETIME", key) for key in self.keys))))

    def operation(self, rng: random.Random) -> Operation:
        """A random read, change of a TTL, or update."""
        key, draw = rng.choice(self.keys), rng.random()
        if draw < 0.15:
            yield self._either(rng, self.snapshot().transaction)
        elif draw < 0.3:
            change = rng.choice([("PERSIST", key), ("PEXPIREAT", key, _future(rng))])
            yield self._either(rng, self._write([("PEXPIRETIME", key), change]))
        else:
            yield from self._update(rng)

    def _initial(self) -> list[Command]:
        return []

    @abstractmethod
    def _reads(self) -> list[Command]: ...

    @abstractmethod
    def _update(self, rng: random.Random) -> Operation: ...

    def _write(self, commands: Sequence[Command], **conditions: Any) -> Transaction:
        name = f"t{next(self._numbers)}"
        return Transaction(name, (("RPUSH", self.journal, name), *commands), **conditions)

    def _multi(self, transaction: Transaction) -> Request:
        return Request([("MULTI",), *transaction.commands, ("EXEC",)], transaction)

    def _script(self, transaction: Transaction) -> Request:
        commands = json.dumps([list(map(str, command)) for command in transaction.commands])
        keys = self.journal, *self.keys
        return Request([("EVAL", SCRIPT, len(keys), *keys, commands, str(transaction.minimum))], transaction)

    def _either(self, rng: random.Random, transaction: Transaction) -> Request:
        return rng.choice((self._multi, self._script))(transaction)


def _future(rng: random.Random) -> int:
    return FUTURE_MS + rng.randrange(10**9)


class _Account(NamedTuple):
    key: str

    def read(self) -> Command:
        return self._by_type(("GET",), ("HGET", "n"), ("ZSCORE", "n"))

    def set(self, balance: int) -> Command:
        return self._by_type(("SET", balance), ("HSET", "n", balance), ("ZADD", balance, "n"))

    def add(self, amount: int) -> Command:
        return self._by_type(("INCRBY", amount), ("HINCRBY", "n", amount), ("ZINCRBY", amount, "n"))

    def _by_type(self, string: Command, hash_: Command, zset: Command) -> Command:
        name, *arguments = hash_ if self.key.endswith("hash") else zset if self.key.endswith("zset") else string
        return name, self.key, *arguments


class Bank(Workload):
    """Transfers without overdraft between strings, a hash and a sorted set, by a script or under WATCH."""

    NAMES = ("a", "b", "hash", "zset")

    def _initial(self) -> list[Command]:
        return [_Account(key).set(25) for key in self.keys]

    def _reads(self) -> list[Command]:
        return [_Account(key).read() for key in self.keys]

    def _update(self, rng: random.Random) -> Operation:
        source, target = map(_Account, rng.sample(self.keys, 2))
        amount = rng.randint(1, 30)
        if rng.random() < 0.5:
            yield self._script(self._write([source.read(), source.add(-amount), target.add(amount)], minimum=amount))
            return
        reads = source.read(), target.read()
        _, *seen = yield Request([("WATCH", source.key, target.key), *reads])
        has, other = (int(each or 0) for each in seen)
        amount = min(amount, has)
        moves = [source.set(has - amount), target.set(other + amount)]
        yield self._multi(self._write(moves, watched=tuple(zip(reads, seen, strict=True))))


class Queue(Workload):
    """Jobs that move from `waiting` to `active`, and then finish or are retried, with a lock and a set of workers."""

    NAMES = ("waiting", "active", "lock", "busy", "finished")
    WORKERS = ("w1", "w2", "w3")

    def _reads(self) -> list[Command]:
        waiting, active, lock, busy, finished = self.keys
        lists = [("LRANGE", key, 0, -1) for key in (waiting, active)]
        return [*lists, ("GET", lock), ("SMISMEMBER", busy, *self.WORKERS), ("GET", finished)]

    def _update(self, rng: random.Random) -> Operation:
        waiting, active, lock, busy, finished = self.keys
        worker, draw = rng.choice(self.WORKERS), rng.random()
        if draw < 0.25:
            yield self._either(rng, self._write([("RPUSH", waiting, f"job{next(self._numbers)}")]))
        elif draw < 0.62:
            take = ("LMOVE", waiting, active, "LEFT", "RIGHT"), ("SADD", busy, worker)
            yield self._either(rng, self._write([*take, ("SET", lock, worker, "NX", "PXAT", _future(rng))]))
        elif draw < 0.7:
            retry = ("LMOVE", active, waiting, "LEFT", "RIGHT"), ("PEXPIREAT", lock, PAST)
            yield self._either(rng, self._write(retry))
        else:
            finish = ("LPOP", active), ("SREM", busy, worker), ("DEL", lock), ("INCRBY", finished, 1)
            yield self._script(self._write([("LLEN", active), *finish], minimum=1))


class ListAppend(Workload):
    """Appends to, reads and deletes of several lists; and single commands, which append to the journal."""

    NAMES = ("x", "y", "z")

    def _reads(self) -> list[Command]:
        return [("LRANGE", key, 0, -1) for key in self.keys]

    def _update(self, rng: random.Random) -> Operation:
        commands: list[Command] = []
        for key in rng.choices(self.keys, k=rng.randrange(4)):
            steps = ("RPUSH", key, next(self._numbers)), ("LRANGE", key, 0, -1), ("DEL", key), ("PEXPIREAT", key, PAST)
            commands += rng.choices(steps, (20, 10, 1, 1))
        transaction = self._write(commands)
        yield self._either(rng, transaction) if commands else Request([*transaction.commands], transaction)


class Stream(Workload):
    """A capped stream with a consumer group. An XADD that another client has overtaken must fail."""

    NAMES = ("events",)

    def _initial(self) -> list[Command]:
        return [("XGROUP", "CREATE", *self.keys, "group", 0, "MKSTREAM")]

    def _reads(self) -> list[Command]:
        return [("XRANGE", *self.keys, "-", "+"), ("XPENDING", *self.keys, "group")]

    def _update(self, rng: random.Random) -> Operation:
        (key,), number = self.keys, next(self._numbers)
        recent = range(max(1, number - 20), number + 1)
        steps = (
            ("XADD", key, "MAXLEN", 8, number, "n", number),
            ("XREADGROUP", "GROUP", "group", "consumer", "COUNT", 2, "STREAMS", key, ">"),
            ("XACK", key, "group", *recent[:10]),
            ("XDEL", key, rng.choice(recent)),
        )
        yield self._either(rng, self._write(rng.sample(steps, 2)))


WORKLOADS: dict[str, type[Workload]] = {"bank": Bank, "queue": Queue, "list-append": ListAppend, "stream": Stream}
