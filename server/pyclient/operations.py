"""The operations that clients, sessions and pipelines have."""

from everwrite.client import commands
from everwrite.client.modes import Modal, Mode, operation
from everwrite.types.bloom.client import BloomFilter
from everwrite.types.hashes.client import Map
from everwrite.types.hyperloglog.client import HyperLogLog
from everwrite.types.json.client import Document
from everwrite.types.lists.client import SequenceView
from everwrite.types.registers.client import Flag, MaxRegister, MinRegister, MultiRegister
from everwrite.types.sets.client import Set
from everwrite.types.sorted_sets.client import SortedSet
from everwrite.types.strings.client import Counter

__all__ = ["Operations"]


class Operations(Modal[Mode]):
    """Single commands. A subclass sends or records them in `_call`."""

    execute = operation(commands.execute)
    get = operation(commands.get)
    put = operation(commands.put)
    delete = operation(commands.delete)
    pop = operation(commands.pop)
    exists = operation(commands.exists)
    get_many = operation(commands.get_many)
    put_many = operation(commands.put_many)
    delete_many = operation(commands.delete_many)
    expire = operation(commands.expire)
    persist = operation(commands.persist)
    ttl = operation(commands.ttl)
    why = operation(commands.why)
    siblings = operation(commands.siblings)
    resolve = operation(commands.resolve)
    quota = operation(commands.quota)

    def counter(self, key: bytes) -> Counter[Mode]:
        """The counter at `key`; it exists from its first increment on."""
        return Counter(self, key)

    def set(self, key: bytes) -> Set[Mode]:
        """The set at `key`; it exists while it has elements."""
        return Set(self, key)

    def map(self, key: bytes) -> Map[Mode]:
        """The map at `key`; it exists while it has fields."""
        return Map(self, key)

    def sequence(self, key: bytes) -> SequenceView[Mode]:
        """The list at `key`; it exists while it has items."""
        return SequenceView(self, key)

    def sorted_set(self, key: bytes) -> SortedSet[Mode]:
        """The sorted set at `key`; it exists while it has members."""
        return SortedSet(self, key)

    def hyperloglog(self, key: bytes) -> HyperLogLog[Mode]:
        """The HyperLogLog at `key`."""
        return HyperLogLog(self, key)

    def bloom(self, key: bytes) -> BloomFilter[Mode]:
        """The Bloom filter at `key`."""
        return BloomFilter(self, key)

    def flag(self, key: bytes) -> Flag[Mode]:
        """The flag at `key`; it exists while it is enabled."""
        return Flag(self, key)

    def max(self, key: bytes) -> MaxRegister[Mode]:
        """The max register at `key`."""
        return MaxRegister(self, key)

    def min(self, key: bytes) -> MinRegister[Mode]:
        """The min register at `key`."""
        return MinRegister(self, key)

    def multi(self, key: bytes) -> MultiRegister[Mode]:
        """The multi-value register at `key`."""
        return MultiRegister(self, key)

    def json(self, key: bytes) -> Document[Mode]:
        """The JSON document at `key`; `set("$", value)` creates it."""
        return Document(self, key)
