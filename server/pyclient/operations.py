"""The operations that clients, sessions and pipelines have, and their views of one key as a data type.

Every operation of a view raises WrongTypeError if the key holds another type.
"""

from __future__ import annotations

from everwrite.client import commands, json_commands, type_commands
from everwrite.client.modes import Modal, Mode, key_operation, operation

__all__ = [
    "BloomFilter",
    "Counter",
    "Document",
    "Flag",
    "HyperLogLog",
    "Map",
    "MaxRegister",
    "MinRegister",
    "MultiRegister",
    "Operations",
    "SequenceView",
    "Set",
    "SortedSet",
    "View",
]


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


class View(Modal[Mode]):
    """One key as a data type. The key need not exist."""

    def __init__(self, client: Operations[Mode], key: bytes) -> None:
        self._client = client
        self._awaited = client._awaited
        self.key = key

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}>"


class Counter(View[Mode]):
    """A counter: the increments of all regions add up, each exactly once."""

    increment = key_operation(commands.counter_increment)
    decrement = key_operation(commands.counter_decrement)
    value = key_operation(commands.counter_value)
    reset = key_operation(commands.clear)


class Set(View[Mode]):
    """An add-wins set."""

    add = key_operation(commands.set_add)
    discard = key_operation(commands.set_discard)
    contains = key_operation(commands.set_contains)
    members = key_operation(commands.set_members)
    size = key_operation(commands.set_size)
    clear = key_operation(commands.clear)


class Map(View[Mode]):
    """A map of fields to bytes; a field can also be incremented."""

    get = key_operation(commands.map_get)
    get_many = key_operation(commands.map_get_many)
    put = key_operation(commands.map_put)
    set = key_operation(commands.map_set)
    discard = key_operation(commands.map_discard)
    increment = key_operation(commands.map_increment)
    contains = key_operation(commands.map_contains)
    items = key_operation(commands.map_items)
    size = key_operation(commands.map_size)
    clear = key_operation(commands.clear)


class SequenceView(View[Mode]):
    """A list in which concurrent inserts all survive. Two regions can pop the same item."""

    append = key_operation(type_commands.sequence_append)
    appendleft = key_operation(type_commands.sequence_appendleft)
    extend = key_operation(type_commands.sequence_extend)
    pop = key_operation(type_commands.sequence_pop)
    popleft = key_operation(type_commands.sequence_popleft)
    at = key_operation(type_commands.sequence_at)
    put = key_operation(type_commands.sequence_put)
    slice = key_operation(type_commands.sequence_slice)
    trim = key_operation(type_commands.sequence_trim)
    remove = key_operation(type_commands.sequence_remove)
    size = key_operation(type_commands.sequence_size)
    clear = key_operation(commands.clear)


class SortedSet(View[Mode]):
    """Members ordered by score. The last score that was set wins, and concurrent increments add to it."""

    add = key_operation(type_commands.sorted_set_add)
    update = key_operation(type_commands.sorted_set_update)
    increment = key_operation(type_commands.sorted_set_increment)
    discard = key_operation(type_commands.sorted_set_discard)
    score = key_operation(type_commands.sorted_set_score)
    contains = key_operation(type_commands.sorted_set_contains)
    range = key_operation(type_commands.sorted_set_range)
    first = key_operation(type_commands.sorted_set_first)
    last = key_operation(type_commands.sorted_set_last)
    count = key_operation(type_commands.sorted_set_count)
    rank = key_operation(type_commands.sorted_set_rank)
    reverse_rank = key_operation(type_commands.sorted_set_reverse_rank)
    at = key_operation(type_commands.sorted_set_at)
    ranks = key_operation(type_commands.sorted_set_ranks)
    discard_ranks = key_operation(type_commands.sorted_set_discard_ranks)
    pop_first = key_operation(type_commands.sorted_set_pop_first)
    pop_last = key_operation(type_commands.sorted_set_pop_last)
    size = key_operation(type_commands.sorted_set_size)
    clear = key_operation(commands.clear)


class BloomFilter(View[Mode]):
    """Tells whether an item was added, with a small rate of false positives."""

    reserve = key_operation(type_commands.bloom_reserve)
    add = key_operation(type_commands.bloom_add)
    contains = key_operation(type_commands.bloom_contains)
    count = key_operation(type_commands.bloom_count)
    clear = key_operation(commands.clear)


class HyperLogLog(View[Mode]):
    """An estimate of the number of distinct items, with a standard error of 0.81%."""

    add = key_operation(type_commands.hyperloglog_add)
    merge = key_operation(type_commands.hyperloglog_merge)
    count = key_operation(type_commands.hyperloglog_count)
    clear = key_operation(commands.clear)


class Flag(View[Mode]):
    """A flag in which enabling wins over a concurrent disabling."""

    enable = key_operation(type_commands.flag_enable)
    disable = key_operation(type_commands.flag_disable)
    enabled = key_operation(type_commands.flag_enabled)
    clear = key_operation(commands.clear)


class MaxRegister(View[Mode]):
    """The greatest integer that any region has written."""

    update = key_operation(type_commands.max_update)
    value = key_operation(type_commands.max_value)
    clear = key_operation(commands.clear)


class MinRegister(View[Mode]):
    """The least integer that any region has written."""

    update = key_operation(type_commands.min_update)
    value = key_operation(type_commands.min_value)
    clear = key_operation(commands.clear)


class MultiRegister(View[Mode]):
    """A register that keeps all concurrent values until a write has seen them."""

    set = key_operation(type_commands.multi_set)
    values = key_operation(type_commands.multi_values)
    clear = key_operation(commands.clear)


class Document(View[Mode]):
    """A JSON document, with the paths, results and errors of `everwrite.Document`."""

    get = key_operation(json_commands.get)
    find = key_operation(json_commands.find)
    types = key_operation(json_commands.types)
    keys = key_operation(json_commands.keys)
    length = key_operation(json_commands.length)
    index = key_operation(json_commands.index)
    set = key_operation(json_commands.put)
    merge = key_operation(json_commands.merge)
    delete = key_operation(json_commands.delete)
    increment = key_operation(json_commands.increment)
    multiply = key_operation(json_commands.multiply)
    toggle = key_operation(json_commands.toggle)
    append_text = key_operation(json_commands.append_text)
    append = key_operation(json_commands.append)
    insert = key_operation(json_commands.insert)
    pop = key_operation(json_commands.pop)
    trim = key_operation(json_commands.trim)
    clear = key_operation(commands.clear)
