"""The operations of a sequence."""

import operator
from collections.abc import Iterable, Iterator, Sequence
from typing import NoReturn, Protocol, overload

from everwrite.api.declarations import accessor, embedded_read, embedded_write, read, write
from everwrite.api.views import PAGE, View, counted_from
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.errors import shown_key
from everwrite.types.coding import redis_range, required
from everwrite.types.lists import sequence_access


@accessor("sequence", "The sequence (list) at `key`; it exists while it has items.")
class SequenceView(View, Sequence[bytes]):
    """A list of bytes that replicas write at once: an item stays between the neighbours that it was put between.

    Runs of items that stores insert concurrently at one place, forwards or backwards, don't mix. An item has a
    *position*, bytes that stay the same whatever happens around it, also when it is removed: `insert_after`
    and `insert_before` take one. Indexes change with every insert and remove. Of values written to one item
    concurrently the newest shows; a write that a remove hadn't seen brings the item back.

    Positions stay short where items are appended or put in front, in runs or one by one, by however many stores;
    they grow slowly at random places. Every operation takes time in proportion to the logarithm of the number of items,
    for each item that it names or returns; the first one by index among 256 items or more, away from the ends, walks
    along all items to make an index. Only splitting one and the same gap over and over makes them long: thousands of
    times, then the insert raises TooLargeError.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> list_ = db.sequence(b"list")
    >>> _ = list_.extend([b"a", b"b", b"d"])
    >>> _ = list_.insert(2, b"c")
    >>> list_[:], list_[-1], len(list_)
    ([b'a', b'b', b'c', b'd'], b'd', 4)
    >>> here = list_.position(1)
    >>> _ = list_.appendleft(b"_")
    >>> _ = list_.insert_after(here, b"after b")
    >>> list_.pop(), list_.popleft(), list(list_)
    (b'd', b'_', [b'a', b'b', b'after b', b'c'])
    >>> db.close()
    """

    # ---- reading ----

    @read("LLEN", name="size")
    def __len__(self) -> int:
        """The number of items."""
        return access.cardinality(self._store, self.key, "sequence")

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice[int | None, int | None, int | None]) -> list[bytes]: ...
    def __getitem__(self, index: int | slice[int | None, int | None, int | None]) -> bytes | list[bytes]:
        if isinstance(index, slice):
            return [value for _, value in sequence_access.sequence_slice(self._store, self.key, index)]
        return (sequence_access.sequence_at(self._store, self.key, *counted_from(index)) or self._no_item(index))[1]

    def __iter__(self) -> Iterator[bytes]:
        """The values in order. Writing meanwhile is allowed."""
        return (value for _, value in self.items())

    def __reversed__(self) -> Iterator[bytes]:
        return (value for _, value in self._pages(None, reverse=True))

    @embedded_read
    def items(self, start: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Positions and values in order, from the item with index `start` on. Writing meanwhile is allowed."""
        if start:
            first = sequence_access.sequence_at(self._store, self.key, *counted_from(start))
            if first is None:
                return
            yield first
            yield from self._pages(first[0], reverse=False)
        else:
            yield from self._pages(None, reverse=False)

    def _pages(self, edge: bytes | None, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        while page := sequence_access.sequence_items(self._store, self.key, PAGE, edge, reverse):
            yield from page
            if len(page) < PAGE:
                return
            edge = page[-1][0]

    @embedded_read
    def position(self, index: int) -> bytes:
        """The position of the item with this index. Raises IndexError when there is none."""
        return (sequence_access.sequence_at(self._store, self.key, *counted_from(index)) or self._no_item(index))[0]

    @embedded_read
    def index_of(self, position: bytes) -> int:
        """How many items lie before a position: the index of its item, or where it would be if it is removed.

        Raises ValueError when the bytes are no position.
        """
        return sequence_access.sequence_index(self._store, self.key, as_bytes(position))

    @embedded_read
    def get(self, position: bytes) -> bytes | None:
        """The value of the item at a position; None when it was removed. Raises ValueError as `index_of`."""
        return sequence_access.sequence_get(self._store, self.key, as_bytes(position))

    # ---- writing ----

    @write("RPUSH value", returns=int)
    def append(self, value: bytes) -> bytes:
        """Add a value at the end. Returns its position, or in the client the new length.

        Raises WrongTypeError when the key holds another type, TooLargeError when the value has over 64 MiB.
        """
        return self.extend([value])[0]

    @write("RPUSH *values", returns=int, empty="LLEN")
    def extend(self, values: Iterable[bytes]) -> list[bytes]:
        """Add values at the end, as one update. Returns their positions, or in the client the new length."""
        return self.insert_all(1 << 62, values)

    @write("LPUSH value", returns=int)
    def appendleft(self, value: bytes) -> bytes:
        """Put a value in front. Returns and raises as `append`."""
        return self.insert(0, value)

    @embedded_write
    def insert(self, index: int, value: bytes) -> bytes:
        """Put a value before the item with this index (as `list.insert`); returns its position. Raises as `append`."""
        return self.insert_all(index, [value])[0]

    @embedded_write
    def insert_all(self, index: int, values: Iterable[bytes]) -> list[bytes]:
        """Put values before the item with this index, together as one update; returns their positions."""
        index = operator.index(index)
        if index < 0:
            index = max(0, len(self) + index)
        return sequence_access.sequence_insert(
            self._store, self.key, [as_bytes(value) for value in values], min(index, 1 << 62)
        )

    @embedded_write
    def insert_before(self, position: bytes, *values: bytes) -> list[bytes]:
        """Put values before a position, whether its item is still there or not; returns their positions.

        Raises ValueError when the bytes are no position; and as `append`.
        """
        return sequence_access.sequence_insert(
            self._store, self.key, [as_bytes(value) for value in values], 0, as_bytes(position), False
        )

    @embedded_write
    def insert_after(self, position: bytes, *values: bytes) -> list[bytes]:
        """Put values behind a position. As `insert_before`."""
        return sequence_access.sequence_insert(
            self._store, self.key, [as_bytes(value) for value in values], 0, as_bytes(position), True
        )

    @embedded_write
    def set(self, position: bytes, value: bytes) -> bool:
        """Replace the value of the item at a position; returns whether it is there. Raises as `insert_before`."""
        return sequence_access.sequence_set(self._store, self.key, as_bytes(position), as_bytes(value))

    @embedded_write
    def discard(self, *positions: bytes) -> int:
        """Remove the items at positions if they are there, together as one update; returns how many were."""
        return access.remove_elements(self._store, self.key, "sequence", [as_bytes(position) for position in positions])

    @write("RPOP", without="index", reply=lambda reply: required(reply, IndexError, "pop from an empty list"))
    def pop(self, index: int = -1) -> bytes:
        """Remove and return the last item, or in an embedded store the one at `index`. Raises IndexError."""
        return (sequence_access.sequence_pop(self._store, self.key, *counted_from(index)) or self._no_item(index))[1]

    @write("LPOP", reply=lambda reply: required(reply, IndexError, "pop from an empty list"))
    def popleft(self) -> bytes:
        """Remove the first item and return its value. Raises IndexError when there is none."""
        return self.pop(0)

    @embedded_write
    def __setitem__(self, index: int | slice[int | None, int | None, int | None], value: bytes) -> None:
        if isinstance(index, slice):
            raise TypeError("a slice can't be replaced as a whole: delete it, and insert_all at its start")
        if not sequence_access.sequence_set_at(self._store, self.key, *counted_from(index), as_bytes(value)):
            self._no_item(index)

    @embedded_write
    def __delitem__(self, index: int | slice[int | None, int | None, int | None]) -> None:
        if isinstance(index, slice):
            sequence_access.sequence_slice(self._store, self.key, index, True)
        else:
            self.pop(index)

    def _no_item(self, index: int) -> NoReturn:
        raise IndexError(f"sequence {shown_key(self.key)} has no item {index}")

    class _ClientOnly(Protocol):
        @read("LINDEX index", reply=lambda reply, index: required(reply, IndexError, index))
        def at(self, index: int) -> bytes:
            """The item at an index; a negative one counts from the end. Raises IndexError."""

        @write("LSET index value")
        def put(self, index: int, value: bytes) -> None:
            """Replace the item at an index. Raises ServerError if there is none."""

        @read("LRANGE ...", args=lambda start, stop: redis_range(start, stop))
        def slice(self, start: int | None = None, stop: int | None = None) -> list[bytes]:
            """The items `[start:stop]`, as of a Python list; by default all."""

        @write("LTRIM ...", args=lambda start, stop: redis_range(start, stop))
        def trim(self, start: int | None = None, stop: int | None = None) -> None:
            """Keep only the items `[start:stop]`."""

        @write("LREM 1 value")
        def remove(self, value: bytes) -> bool:
            """Remove the first item that equals `value`. Returns whether there was one."""
