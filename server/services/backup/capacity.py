"""Whether an import or a restore fits on a cluster's disks and under its `maxmemory`, and whether keys were evicted."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec
import zstandard

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ProtocolError, translating
from everwrite.server.common.settings.memory_settings import MemoryLimit, limit_path

__all__ = ["SIZE_SAMPLES", "Capacity", "Disk", "Incoming", "Limit", "Load", "disks_in"]

# For the leaders to evict what is above a limit.
SETTLE_SECONDS: Final = 5.0
POLL_SECONDS: Final = 0.05
# The size of a larger collection is extrapolated from so many elements.
SIZE_SAMPLES: Final = 1000
SCAN_KEYS: Final = 500
# A source is not measured if the disks have room for so many times its size.
EXPANSION_MAX: Final = 10
# Tables are compressed in blocks.
BLOCK_BYTES: Final = 32 << 10

# Runs commands that may be repeated, in a database or without one. Refusals are among the replies.
Send = Callable[[Sequence[tuple[bytes, ...]], int | None], list[Any]]


class Disk(msgspec.Struct, frozen=True):
    """A data node in the reply to EW.DISKS.

    `share`: its part of its region's keys. `in_region`: it is in the asked node's region.
    """

    node: str
    headroom_bytes: int
    used_bytes: int
    share: float
    in_region: bool


class Limit(NamedTuple):
    """The `maxmemory` of one `database`, or with None that of all the others."""

    database: int | None
    size: int
    used: int
    policy: str
    evicted: int

    @property
    def evicts(self) -> bool:
        """Whether its policy evicts keys."""
        return MemoryLimit(self.size, self.policy).evicts

    @property
    def is_volatile(self) -> bool:
        """Whether its policy evicts only keys with a TTL."""
        return MemoryLimit(self.size, self.policy).is_volatile

    @property
    def setting(self) -> str:
        """Its name in CONFIG SET."""
        return "maxmemory" if self.database is None else limit_path(self.database)


class Incoming(NamedTuple):
    """A key to be written. `size`: as MEMORY USAGE will report it. `data`: its names and values, produced lazily."""

    key: bytes
    size: int
    data: Iterable[bytes]
    has_ttl: bool = False


class Load(NamedTuple):
    """What a tool is about to write. Each function gives batches of keys with their database.

    Attributes:
        source_bytes: The size of the source in its own format; None if it is unknown.
        existing: The cluster has none of the keys ("absent"), keeps or overwrites those that it has, or is emptied.
        deleted: The other keys that will be deleted.
    """

    batches: Callable[[], Iterable[tuple[int, Sequence[Incoming]]]]
    source_bytes: int | None
    existing: Literal["absent", "keep", "overwrite", "flush"]
    deleted: Callable[[], Iterable[tuple[int, Sequence[bytes]]]] = tuple


def disks_in(status: Mapping[str, Any]) -> list[Disk]:
    """The disks of the data nodes that have reported theirs in a cluster's status."""
    partitions = {each["region"]: each["ring"]["partitions"] for each in status["regions"] if each["ring"]}
    return [
        Disk(
            f"{each['region']}/{each['node']}", each["vitals"]["disk_headroom_bytes"], each["disk_bytes"] or 0,
            each["partitions"] / partitions[each["region"]], each["region"] == status["region"],
        )
        for each in status["nodes"]
        if each["partitions"] and each["region"] in partitions
        and (each["vitals"] or {}).get("disk_headroom_bytes") is not None
    ]  # fmt: skip


class _Growth(NamedTuple):
    """By database, the bytes that a load adds under `maxmemory`, and those that it adds to the keys without a TTL.

    `stored_ratio`: a low estimate of disk bytes per byte.
    """

    added: Counter[int]
    without_ttl: Counter[int]
    stored_ratio: float


class Capacity:
    """The limits of the cluster behind `send`. Methods raise what that raises.

    Attributes:
        limits: By database, as of the last look. Databases without a limit are absent.
        is_blind: Whether the node refuses INFO, so that no limit is known.
        is_tight: Whether `shortage` has found that a limit or a disk may be reached.
    """

    def __init__(self, send: Send, warn: Callable[[str], object]) -> None:
        self._send, self._warn = send, warn
        self.is_blind = self.is_tight = False
        self.limits = self._read_limits()

    def shortage(self, load: Load, *, allow_eviction: bool) -> str:
        """Why a load does not fit, for an error; empty if it does. It is read only if it may not fit.

        With `allow_eviction`, the limits that evict keys are not checked.
        """
        limits = {number: each for number, each in self.limits.items() if not (each.evicts and allow_eviction)}
        bytes_max = EXPANSION_MAX * (float("inf") if load.source_bytes is None else load.source_bytes)
        disks = [each for each in self._read_disks() if each.share * bytes_max > each.headroom_bytes]
        self.is_tight = bool(self.limits or disks)
        growth = self._measure(load, range(DATABASES) if disks else limits, compresses=bool(disks))
        kept = growth.added.total()
        for limit in dict.fromkeys(self.limits.values()):
            numbers = [number for number, its in self.limits.items() if its == limit]
            added = sum(growth.added[number] for number in numbers)
            needed = added + limit.used * (load.existing != "flush")
            if added <= 0 or needed <= limit.size:
                continue
            kept -= needed - limit.size  # will be evicted
            if limit not in limits.values():
                continue
            unevictable = sum(growth.without_ttl[number] for number in numbers) if limit.is_volatile else 0
            # The existing keys are scanned only if they can decide the result.
            if limit.is_volatile and load.existing != "flush" and unevictable <= limit.size < unevictable + limit.used:
                unevictable += sum(map(self._scan_bytes_without_ttl, numbers))
            evicts = limit.evicts and unevictable <= limit.size
            return (
                f"the cluster would hold about {needed:,} bytes, but its {limit.setting} is {limit.size:,}, so it "
                f"would {'evict keys' if evicts else 'refuse writes'}. First run `everwrite config set "
                f"{limit_path(limit.database)}={needed * 11 // 10 // (1 << 20) + 1}mb`"
                f"{'; for a cache, add --allow-eviction' if evicts else ''}"
            )
        for disk in disks:
            needed = int(disk.share * kept * growth.stored_ratio)
            if needed > (room := disk.headroom_bytes + disk.used_bytes * (load.existing == "flush")):
                text = f"the keys would take about {needed:,} bytes on {disk.node}, whose disk has room for {room:,}"
                if disk.in_region:
                    return f"{text}. Enlarge its volume, or delete data"
                # A full disk elsewhere must not keep an operator from recovering this region.
                self._warn(f"{text}. Replication to it may stop until it has room")
        return ""

    def evicting(self, databases: Iterable[int]) -> list[int]:
        """Those of some databases whose limit evicts keys."""
        return [number for number in databases if number in self.limits and self.limits[number].evicts]

    def settle(self, databases: Collection[int]) -> Limit | None:
        """Wait until these databases are within their evicting limits. Returns a limit that stays exceeded."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while exceeded := [
            limit
            for number, limit in self._read_limits().items()
            if number in databases and limit.evicts and limit.used > limit.size
        ]:
            if time.monotonic() >= deadline:
                return exceeded[0]
            time.sleep(POLL_SECONDS)
        return None

    def look(self) -> set[int]:
        """Update `limits`, and return the databases under whose limit the asked node has evicted keys meanwhile."""
        before, self.limits = self.limits, self._read_limits()
        return {n for n, limit in self.limits.items() if limit.evicted > (before[n].evicted if n in before else 0)}

    def _measure(self, load: Load, databases: Collection[int], *, compresses: bool) -> _Growth:
        """The growth of these databases. Its `stored_ratio` is measured only with `compresses`."""
        growth, without_ttl, gross, compressed = Counter[int](), Counter[int](), 0, 0
        for database, batch in load.batches() if databases else ():
            if database not in databases:
                continue
            limit = self.limits.get(database)
            is_empty = load.existing in ("absent", "flush") or (limit is not None and not limit.used)
            sizes = [0] * len(batch) if is_empty else self._sizes(database, [each.key for each in batch])
            if load.existing == "overwrite" and not is_empty and limit is not None and limit.is_volatile:
                without_ttl[database] -= self._bytes_without_ttl(database, [each.key for each in batch])
            for each, size in zip(batch, sizes, strict=True):
                if not (size and load.existing == "keep"):
                    growth[database] += each.size - size
                    without_ttl[database] += 0 if each.has_ttl else each.size
            if compresses:
                gross += sum(each.size for each in batch)
                compressed += _compressed_bytes(piece for each in batch for piece in each.data)
        for database, keys in load.deleted() if databases else ():
            if database in databases:
                growth[database] -= sum(self._sizes(database, keys))
                without_ttl[database] -= self._bytes_without_ttl(database, keys)
        # The keys that go are assumed to compress like those that come.
        return _Growth(growth, without_ttl, compressed / max(gross, 1))

    def _sizes(self, database: int, keys: Sequence[bytes]) -> list[int]:
        replies = self._send([(b"MEMORY", b"USAGE", key, b"SAMPLES", b"%d" % SIZE_SAMPLES) for key in keys], database)
        # The command fails for some keys, such as those with unresolved siblings.
        return [size if isinstance(size, int) else 0 for size in replies]

    def _bytes_without_ttl(self, database: int, keys: Sequence[bytes]) -> int:
        ttls = self._send([(b"PTTL", key) for key in keys], database) if keys else []
        persistent = [key for key, ttl in zip(keys, ttls, strict=True) if ttl == -1]
        return sum(self._sizes(database, persistent)) if persistent else 0

    def _scan_bytes_without_ttl(self, database: int) -> int:
        total, cursor = 0, b""
        while cursor != b"0":
            [reply] = self._send([(b"SCAN", cursor or b"0", b"COUNT", b"%d" % SCAN_KEYS)], database)
            if not isinstance(reply, list):
                self._warn(f"the keys of database {database} that have no TTL cannot be counted: {reply}")
                break
            cursor, keys = reply
            total += self._bytes_without_ttl(database, keys)
        return total

    def info(self, *sections: bytes) -> dict[str, str]:
        """The fields of sections of INFO; none if the node refuses the command."""
        [reply] = self._send([(b"INFO", *sections)], None)
        text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply if type(reply) is str else ""
        return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)

    def _read_disks(self) -> list[Disk]:
        if "everwrite_version" not in self.info(b"server"):
            return []
        [reply] = self._send([(b"EW.DISKS",)], None)
        if not isinstance(reply, bytes):
            self._warn(f"the space on the cluster's disks cannot be checked: {reply}")
            return []
        with translating(msgspec.DecodeError, ProtocolError, "the reply to EW.DISKS is malformed: "):
            return msgspec.json.decode(reply, type=list[Disk])

    def _read_limits(self) -> dict[int, Limit]:
        while (fields := self.info(b"memory", b"stats")).get("maxmemory_counting") == "1":
            time.sleep(POLL_SECONDS)
        self.is_blind = not fields
        if self.is_blind:
            self._warn("the cluster's maxmemory and disks cannot be checked without +info, so it may evict keys")
        limits = {}
        for number in range(DATABASES):
            if text := fields.get(f"maxmemory_db{number}"):
                own = dict(pair.split("=") for pair in text.split(","))
                limits[number] = Limit(
                    number, int(own["maxmemory"]), int(own["used"]), own["policy"], int(own["evicted_keys"])
                )
        if size := int(fields.get("maxmemory", 0)):
            evicted = int(fields["evicted_keys"]) - sum(each.evicted for each in limits.values())
            shared = Limit(None, size, int(fields["used_memory"]), fields["maxmemory_policy"], evicted)
            limits = dict.fromkeys(range(DATABASES), shared) | limits
        return {number: limit for number, limit in limits.items() if limit.size}


def _compressed_bytes(pieces: Iterable[bytes]) -> int:
    compress, block, total = zstandard.ZstdCompressor(level=1).compress, bytearray(), 0
    for piece in pieces:
        block += piece
        if len(block) >= BLOCK_BYTES:
            total += len(compress(block))
            block.clear()
    return total + len(compress(block))
