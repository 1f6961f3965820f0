"""How a type's values travel to and from Redis.

`NAME/form.py` has the subclass for a type, and form_table.py lists them.
DUMP, RESTORE, import, export, their verification, `assess` and the dashboard all go by these.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from everwrite.bindings.access import has_field_ttls
from everwrite.server.commands.rdb.commands import Command, with_items
from everwrite.server.commands.rdb.key_reader import KeyReader, Words
from everwrite.server.commands.types.pages import View

if TYPE_CHECKING:
    from everwrite.feed.events import Change
    from everwrite.server.commands.handlers.store_calls import StoreCall
    from everwrite.server.commands.types.lists.export import ListIndex
    from everwrite.types.content import KeyContent

_INTEGER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")

Ask = Callable[[Sequence[Words]], list[Any]]


class NeedsWholeKey(Exception):
    """An update cannot be applied to what the target of a live export has."""


@dataclass(slots=True)
class Export:
    """One event of a live export, and its target. `key` is the name of the copy there."""

    event: Change
    key: bytes
    now_ms: float
    is_redis: bool
    has_field_ttls: bool
    ask: Ask  # reads from the target, which has run none of the commands yet
    skip: Callable[[str], None]  # reports why a part is left out
    items: Callable[[], ListIndex]
    known: bytes | None  # the `state` of the copy's last event; None: the copy is unknown, or of another type
    known_expiry_ms: int | None
    # Results. `state` is kept for the key's next event, unless it is None.
    state: bytes | None = None
    rewinds: bool = False

    def expire(self) -> list[Command]:
        """The command that gives the copy its TTL, if it has one."""
        return [(b"PEXPIREAT", self.key, self.event.expires_at_ms)] if self.event.expires_at_ms else []

    def set(self, value: Any) -> Command:
        """The command that makes the copy a string, with its TTL."""
        expiry_ms = self.event.expires_at_ms
        return (b"SET", self.key, value, b"PXAT", expiry_ms) if expiry_ms else (b"SET", self.key, value)


class Form[V](View):
    """A value is a `holder` of `rdb.values`. A type needs `parse`, `write`, `footprint` and `edits`."""

    name: bytes  # the reply of TYPE
    holder: type[V]
    whole: tuple[bytes | None, ...]  # the command that reads a value, with None for the key
    size_command = b"EXISTS"  # counts the elements; with it, a type needs the methods from `length` to `look_up`
    module = ""  # that Redis needs for it; `probe` is one of its commands, and takes a key
    probe = b""
    compares_copies = False  # `replacement` needs `Export.known` also for a whole value

    def whole_command(self, key: bytes) -> Words:
        """The command that reads all of a key."""
        return tuple(key if word is None else word for word in self.whole)

    def parse(self, reader: KeyReader, reply: Any) -> V | None:
        """The value in the reply to `whole`; None if it is empty. Raises RdbError if Redis cannot hold it."""
        raise NotImplementedError

    def write(self, key: bytes, value: V) -> Iterable[Command]:
        """The commands that write a value to a key that does not exist."""
        raise NotImplementedError

    def footprint(self, value: V) -> int:
        """Estimates what `DataType.footprint` will count for the stored value."""
        raise NotImplementedError

    def dump(self, call: StoreCall, key: bytes) -> V | None:
        """Read a key of this node."""
        field_ttls = has_field_ttls(call.store, call.stored(key))
        reader = KeyReader(lambda *words: call.run(*words, protocol=2), key, field_ttls=field_ttls)
        return self.parse(reader, reader.call(*self.whole_command(key)))

    def check_loaded(self, call: StoreCall, content: KeyContent) -> None:
        """Raise CommandError to undo an EW.LOAD."""

    def comparable(self, value: V) -> object:
        """A value without its encoding, and without the times and statistics that replicas of Redis do not share."""
        return value

    def field_ttls(self, value: V) -> dict[bytes, int]:
        """The value's own dict of its elements' expiry times."""
        return {}

    def difference(self, source: V, target: V, soon_ms: int, same_ttl: Callable[[int, int], bool]) -> str:
        """How two values differ; empty if they do not. An element that expires by `soon_ms` may be absent."""
        return "" if self.comparable(source) == self.comparable(target) else "the values differ"

    def length(self, value: V) -> int:
        """The number of elements."""
        return 1

    def head(self, value: V, count: int) -> V:
        """The first elements."""
        return value

    def pages(self, reader: KeyReader) -> Iterator[V]:
        """A large value in parts. A scan may repeat an element."""
        raise NotImplementedError

    def joined(self, reader: KeyReader) -> V | None:
        """A large value, from its pages."""
        raise NotImplementedError

    def look_up(self, reader: KeyReader, page: V) -> V:
        """Those elements of another copy's page that exist."""
        raise NotImplementedError

    def paired(self, source: KeyReader, target: KeyReader) -> Iterator[tuple[V, V]]:
        """Parts of the source's value, each with the same part of the target's. The values are equal if all are."""
        # The servers scan in different orders, so each side's members are looked up in the other.
        yield from ((page, self.look_up(target, page)) for page in self.pages(source))
        yield from ((self.look_up(source, page), page) for page in self.pages(target))

    def read_state(self, key: bytes, ask: Ask) -> object:
        """The `Export.state` of a copy in the target, to be encoded; None if the target cannot tell."""
        return ()

    def replacement(self, export: Export) -> list[Command] | None:
        """All commands for an event, with the TTL. None: `edits` follow the removal or the check of the old copy."""
        return None

    def edits(self, export: Export) -> Iterable[Command]:
        """The commands that apply the event's elements. Raises NeedsWholeKey."""
        raise NotImplementedError


def edit_members[V](
    export: Export, form: Form[V], value_of: Callable[[dict[bytes, Any]], V], removal: bytes
) -> list[Command]:
    """The `edits` of a type whose elements are written and removed by name."""
    elements, ttls = export.event.elements or {}, export.event.fields_expire_at_ms or {}
    live = {
        name: each for name, each in elements.items() if each is not None and not 0 < ttls.get(name, 0) <= export.now_ms
    }
    commands = [*form.write(export.key, value_of(live))] if live else []
    if len(live) < len(elements) and export.event.op == "update":
        commands += with_items((removal, export.key), [*elements.keys() - live.keys()])
    return commands


def texts_footprint(texts: Iterable[bytes]) -> int:
    """As `data_type.text_footprint`."""
    return sum(integer_footprint(int(text)) if _INTEGER.fullmatch(text) else len(text) + 2 for text in texts)


def integer_footprint(number: float) -> int:
    """As in `data_type`."""
    return 2 if -(1 << 15) <= number < 1 << 15 else 4 if -(1 << 31) <= number < 1 << 31 else 8
