"""The slow twin of `HotCache`: S3-FIFO as plain dicts, without leases."""

from __future__ import annotations

from dataclasses import dataclass, field

from everwrite.server.requests.routing.hot_cache import hash_of_text

__all__ = ["S3Fifo"]

Name = tuple[bytes, int]


@dataclass
class _Entry:
    key: bytes
    reply: bytes
    member: int
    expires_ns: int
    size: int
    uses: int = 0
    forgotten: bool = False  # it takes memory until it is found


@dataclass
class S3Fifo:
    """`budget` bytes for entries of `entry_bytes` each with what they hold; `ghosts` places for what has gone."""

    budget: int
    entry_bytes: int
    ghosts: int
    ttl_ns: int
    small: dict[Name, _Entry] = field(default_factory=dict)
    main: dict[Name, _Entry] = field(default_factory=dict)
    gone: dict[int, tuple[int, int]] = field(default_factory=dict)
    departures: int = 0

    def size_of(self, name: Name, reply: bytes) -> int:
        return (self.entry_bytes + len(name[0]) + len(reply) + 8 + 15) // 16 * 16

    @property
    def bytes_used(self) -> int:
        return sum(entry.size for queue in (self.small, self.main) for entry in queue.values())

    def get(self, name: Name, now_ns: int) -> bytes | None:
        for queue in (self.small, self.main):
            entry = queue.get(name)
            if entry is not None and (entry.expires_ns <= now_ns or entry.forgotten):
                del queue[name]
            elif entry is not None:
                entry.uses = min(3, entry.uses + 1)
                return entry.reply
        return None

    def put(self, key: bytes, name: Name, reply: bytes, member: int, now_ns: int) -> bool:
        size = self.size_of(name, reply)
        if size > self.budget // 8:
            return False
        self.small.pop(name, None)
        self.main.pop(name, None)
        while self.bytes_used + size > self.budget:
            if 10 * sum(entry.size for entry in self.small.values()) >= self.budget or not self.main:
                self._evict_small()
            else:
                self._evict_main()
        hashed = hash_of_text(name[0])
        fingerprint, departure = self.gone.get(hashed % self.ghosts, (-1, 0))
        back = fingerprint == hashed >> 32 and self.departures - departure < max(16, len(self.main))
        (self.main if back else self.small)[name] = _Entry(key, reply, member, now_ns + self.ttl_ns, size)
        return True

    def end(self, key: bytes) -> None:
        for queue in (self.small, self.main):
            for name in [name for name, entry in queue.items() if entry.key == key]:
                del queue[name]

    def forget(self, member: int) -> None:
        for queue in (self.small, self.main):
            for entry in queue.values():
                entry.forgotten |= entry.member == member

    def clear(self) -> None:
        self.small.clear()
        self.main.clear()

    def _evict_small(self) -> None:
        name = next(iter(self.small))
        entry = self.small.pop(name)
        if entry.uses > 1:
            entry.uses = 0
            self.main[name] = entry
            return
        self.departures += 1
        hashed = hash_of_text(name[0])
        self.gone[hashed % self.ghosts] = hashed >> 32, self.departures

    def _evict_main(self) -> None:
        while True:
            name = next(iter(self.main))
            entry = self.main.pop(name)
            if entry.uses == 0:
                return
            entry.uses -= 1
            self.main[name] = entry
