"""The bodies and pages that the routes of several types share. Each type has its routes in `types/NAME/routes.py`."""

import math
import re
from collections.abc import Iterable
from itertools import batched
from typing import Annotated, Final, Literal

import msgspec

from everwrite.server.services.web.data.operations import Call
from everwrite.server.services.web.specs import LIMIT, LIMIT_DEFAULT, LIMIT_MAX, Binary, Parameter, binary, raw

SOME: Final = msgspec.Meta(min_length=1, max_length=LIMIT_MAX)
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
# JSON has no infinities.
Score = float | Literal["inf", "-inf"]


class Page[T](msgspec.Struct):
    """Some items. Pass `cursor` to get the next ones, until it is null; a page may be empty before that."""

    items: list[T]
    cursor: str | None


class Body(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request."""

    def arguments(self) -> Iterable[object]:
        """The arguments of the operation that a route exposes: by default the fields."""
        return msgspec.structs.astuple(self)


class Field(Body):
    """A field of a hash or of a stream entry."""

    name: Binary
    value: Binary


class Fields(Body):
    """Fields as an object, or as a list if a name is not UTF-8."""

    fields: Annotated[dict[str, Binary], SOME] | Annotated[list[Field], SOME]

    def arguments(self) -> Iterable[object]:
        return [dict(batched(flat_words(self), 2, strict=True))]


class Members(Body):
    """Members to add."""

    members: Annotated[list[Binary], SOME]

    def arguments(self) -> Iterable[object]:
        return map(raw, self.members)


class Added(msgspec.Struct):
    """How many were not there before."""

    added: int


class Count(msgspec.Struct):
    """The estimated number of distinct members."""

    count: int


def score_of(number: float) -> Score:
    """A number for JSON."""
    return number if math.isfinite(number) else "inf" if number > 0 else "-inf"


def cursor_like(pattern: str) -> Parameter:
    """The parameter `cursor`, which matches a regular expression."""

    def parse(text: str) -> bytes:
        if not re.fullmatch(pattern, text):
            raise ValueError("must be the cursor of the previous page")
        return text.encode()

    return Parameter("cursor", "The cursor of the previous page.", {"type": "string", "pattern": f"^{pattern}$"}, parse)


PAGING: Final = (cursor_like("[0-9]{1,18}"), LIMIT)


def scan_command(call: Call, name: bytes) -> tuple[bytes, ...]:
    """The HSCAN or SSCAN for the page that a call asks for."""
    return name, call.key, call.query.get("cursor", b"0"), b"COUNT", b"%d" % call.query.get("limit", LIMIT_DEFAULT)


def scanned_page[T](items: list[T], cursor: bytes) -> Page[T]:
    """The page of its reply."""
    return Page(items, None if cursor == b"0" else cursor.decode())


def window(call: Call) -> tuple[int, int]:
    """The offset and the limit of the page that a call asks for."""
    return int(call.query.get("cursor", 0)), call.query.get("limit", LIMIT_DEFAULT)


def windowed_page[T](items: list[T], offset: int, limit: int) -> Page[T]:
    """The page of a reply that has one item more than `limit` unless it is the last."""
    return Page(items[:limit], str(offset + limit) if len(items) > limit else None)


def flat_words(body: Fields) -> list[bytes]:
    """Names and values in turn."""
    pairs = body.fields.items() if isinstance(body.fields, dict) else ((each.name, each.value) for each in body.fields)
    return [raw(each) for pair in pairs for each in pair]


def fields_of(flat: list[bytes]) -> list[Field]:
    """The inverse of `flat_words`."""
    return [Field(binary(name), binary(value)) for name, value in zip(flat[::2], flat[1::2], strict=True)]
