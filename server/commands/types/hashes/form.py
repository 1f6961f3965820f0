"""Hashes as Redis has them."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from everwrite.errors import ServerError
from everwrite.server.commands.rdb.commands import Command, in_parts
from everwrite.server.commands.rdb.key_reader import KeyReader, as_map
from everwrite.server.commands.rdb.values import Hash
from everwrite.server.commands.types.forms import (
    Export,
    Form,
    edit_members,
    texts_footprint,
)
from everwrite.server.commands.types.pages import PAGE_ROWS, Page, PageReader

NO_FIELD_TTLS: Final = "its fields are copied without their TTLs, which need Redis 7.4 or Valkey 9"


class HashForm(Form[Hash]):
    """Converts a hash, with the TTLs of its fields."""

    name, kinds, holder, whole, size_command = b"hash", ("map",), Hash, (b"HGETALL", None), b"HLEN"
    page_commands = (b"HSCAN", None, b"0"), (b"HPEXPIRETIME", None, b"FIELDS", b"1", b"")

    def parse(self, reader: KeyReader, reply: list[bytes]) -> Hash | None:
        """The TTLs of the fields are read now."""
        return Hash(as_map(reply), _read_expiries(reader, reply[::2])) if reply else None

    def write(self, key: bytes, value: Hash) -> Iterator[Command]:
        yield from in_parts(b"HSET", key, [*value.fields], [*value.fields.values()])
        for name, expiry_ms in value.expiries.items():
            yield b"HPEXPIREAT", key, b"%d" % expiry_ms, b"FIELDS", b"1", name

    def footprint(self, value: Hash) -> int:
        table = 24 * len(value.fields) * (len(value.fields) > 512)
        return texts_footprint([*value.fields, *value.fields.values()]) + 10 * len(value.expiries) + table

    def field_ttls(self, value: Hash) -> dict[bytes, int]:
        return value.expiries

    def difference(self, source: Hash, target: Hash, soon_ms: int, same_ttl: Callable[[int, int], bool]) -> str:
        for name in source.fields.keys() | target.fields.keys():
            times = source.expiries.get(name, 0), target.expiries.get(name, 0)
            if name not in source.fields or name not in target.fields:
                if not 0 < max(times) <= soon_ms:
                    return "the fields differ"
            elif source.fields[name] != target.fields[name]:
                return "the values differ"
            elif not same_ttl(*times):
                return "the TTLs of a field differ"
        return ""

    def length(self, value: Hash) -> int:
        return len(value.fields)

    def head(self, value: Hash, count: int) -> Hash:
        return _with_ttls(dict(islice(value.fields.items(), count)), value.expiries)

    def pages(self, reader: KeyReader) -> Iterator[Hash]:
        return filter(None, (self.parse(reader, page) for page in reader.scan(b"HSCAN")))

    def joined(self, reader: KeyReader) -> Hash | None:
        value = Hash({})
        for page in self.pages(reader):
            value.fields |= page.fields
            value.expiries |= page.expiries
        return value if value.fields else None

    def look_up(self, reader: KeyReader, page: Hash) -> Hash:
        found = zip(page.fields, reader.look_up(b"HMGET", [*page.fields]), strict=True)
        return self.parse(reader, [word for pair in found if pair[1] is not None for word in pair]) or Hash({})

    def element_row(self, name: bytes, value: bytes) -> tuple[bytes, ...]:
        return name, value

    async def page(self, reader: PageReader, position: bytes) -> Page:
        cursor, flat = await reader.run(b"HSCAN", None, position or b"0", b"COUNT", PAGE_ROWS)
        fields = as_map(flat)
        expiries = await reader.run(b"HPEXPIRETIME", None, b"FIELDS", len(fields), *fields) if fields else None
        times = [at_ms if at_ms > 0 else None for at_ms in expiries or ()]
        return Page(
            columns=("Field", "Value"),
            rows=[*fields.items()],
            times=("Expires", times) if any(times) else None,
            next=None if cursor == b"0" else cursor,
        )

    def edits(self, export: Export) -> list[Command]:
        def value_of(live: dict[bytes, bytes]) -> Hash:
            value = _with_ttls(live, export.event.fields_expire_at_ms or {})
            if value.expiries and not export.has_field_ttls:
                export.skip(NO_FIELD_TTLS)
                value.expiries.clear()
            return value

        return edit_members(export, self, value_of, b"HDEL")


def _with_ttls(fields: dict[bytes, bytes], expiries: dict[bytes, int]) -> Hash:
    return Hash(fields, {name: at for name, at in expiries.items() if name in fields})


def _read_expiries(reader: KeyReader, names: list[bytes]) -> dict[bytes, int]:
    if not reader.field_ttls:
        return {}
    try:
        times = reader.look_up(b"HPEXPIRETIME", names)
    except ServerError as error:
        if "ERR unknown command" in str(error):
            return {}
        raise
    # A field that has gone meanwhile counts as expired.
    return {name: max(ms, 1) for name, ms in zip(names, times, strict=True) if ms != -1}
