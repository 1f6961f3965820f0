"""A sequential model of the Redis commands that the transaction workloads use.

Replies have the shape of RESP2, with `str` for strings and `ERROR` for any error. The model has no clock: an expiry
time is either `PAST`, or far in the future. A stream has one consumer group, and IDs with the sequence number 0.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

__all__ = ["ERROR", "PAST", "Command", "SequentialRedis"]

Command = tuple[str | int, ...]
ERROR = "(error)"
PAST = 1


@dataclass
class _Stream:
    entries: dict[int, list[str]] = field(default_factory=dict)
    pending: set[int] = field(default_factory=set)
    last: int = 0
    delivered: int = 0
    consumer: str = ""

    def shown(self, ids: list[int]) -> list[Any]:
        return [[f"{each}-0", self.entries[each]] for each in ids]


class SequentialRedis:
    """An empty database."""

    def __init__(self) -> None:
        self._values: dict[str, Any] = {}
        self._expiry: dict[str, int] = {}

    def run(self, command: Command) -> Any:
        """Apply a command and return its reply. Raises ValueError for one that is not modelled."""
        words = [str(word) for word in command]
        reply = self._run_on_stream(words) if words[0].startswith("X") else self._run(words)
        for key in [key for key, value in self._values.items() if not value]:
            self._delete(key)
        return reply

    def _delete(self, key: str) -> int:
        self._expiry.pop(key, None)
        return int(self._values.pop(key, None) is not None)

    def _run(self, words: list[str]) -> Any:
        values = self._values
        match words:
            case ["DEL", key]:
                return self._delete(key)
            case ["PEXPIREAT", key, at]:
                if int(at) == PAST or key not in values:
                    return self._delete(key)
                self._expiry[key] = int(at)
                return 1
            case ["PERSIST", key]:
                return int(self._expiry.pop(key, None) is not None)
            case ["PEXPIRETIME", key]:
                return self._expiry.get(key, -1) if key in values else -2
            case ["GET", key]:
                return values.get(key)
            case ["SET", key, value]:
                self._delete(key)
                values[key] = value
                return "OK"
            case ["SET", key, value, "NX", "PXAT", at]:
                if key in values:
                    return None
                values[key], self._expiry[key] = value, int(at)
                return "OK"
            case ["INCRBY", key, amount]:
                values[key] = str(int(values.get(key, 0)) + int(amount))
                return int(values[key])
            case ["HGET" | "ZSCORE", key, name]:
                return values.get(key, {}).get(name)
            case ["HSET", key, name, value] | ["ZADD", key, value, name]:
                added = name not in values.setdefault(key, {})
                values[key][name] = value
                return int(added)
            case ["HINCRBY", key, name, amount] | ["ZINCRBY", key, amount, name]:
                total = int(values.setdefault(key, {}).get(name, 0)) + int(amount)
                values[key][name] = str(total)
                return total if words[0] == "HINCRBY" else str(total)
            case ["SADD", key, member]:
                added = member not in values.setdefault(key, set())
                values[key].add(member)
                return int(added)
            case ["SREM", key, member]:
                removed = member in values.setdefault(key, set())
                values[key].discard(member)
                return int(removed)
            case ["SMISMEMBER", key, *members]:
                return [int(member in values.get(key, ())) for member in members]
            case ["RPUSH", key, item]:
                values.setdefault(key, []).append(item)
                return len(values[key])
            case ["LPOP", key]:
                return values[key].pop(0) if key in values else None
            case ["LMOVE", source, target, "LEFT", "RIGHT"]:
                if source not in values:
                    return None
                values.setdefault(target, []).append(values[source].pop(0))
                return values[target][-1]
            case ["LLEN", key]:
                return len(values.get(key, ()))
            case ["LRANGE", key, first, "-1"]:
                return values.get(key, [])[int(first) :]
        raise ValueError(f"not modelled: {words}")

    def _run_on_stream(self, words: list[str]) -> Any:
        match words:
            case ["XGROUP", "CREATE", key, _, "0", "MKSTREAM"]:
                self._values[key] = _Stream()
                return "OK"
            case ["XADD", key, "MAXLEN", length, number, *fields]:
                stream = self._values[key]
                if int(number) <= stream.last:
                    return ERROR
                stream.last = int(number)
                stream.entries = dict([*stream.entries.items(), (stream.last, fields)][-int(length) :])
                return f"{number}-0"
            case ["XREADGROUP", "GROUP", _, consumer, "COUNT", count, "STREAMS", key, ">"]:
                stream = self._values[key]
                if not (ids := [each for each in stream.entries if each > stream.delivered][: int(count)]):
                    return None
                stream.delivered, stream.consumer = ids[-1], consumer
                stream.pending.update(ids)
                return [[key, stream.shown(ids)]]
            case ["XACK", key, _, *numbers]:
                acknowledged = self._values[key].pending & set(map(int, numbers))
                self._values[key].pending -= acknowledged
                return len(acknowledged)
            case ["XDEL", key, number]:
                return int(self._values[key].entries.pop(int(number), None) is not None)
            case ["XRANGE", key, "-", "+"]:
                stream = self._values.get(key, _Stream())
                return stream.shown(list(stream.entries))
            case ["XPENDING", key, _]:
                if key not in self._values:
                    return ERROR
                if not (ids := sorted(self._values[key].pending)):
                    return [0, None, None, None]
                return [len(ids), f"{ids[0]}-0", f"{ids[-1]}-0", [[self._values[key].consumer, str(len(ids))]]]
        raise ValueError(f"not modelled: {words}")
