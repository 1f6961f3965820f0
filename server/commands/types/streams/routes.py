"""The HTTP routes of streams."""

from typing import Final

import msgspec

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import Field, Fields, Page
from everwrite.server.services.web.specs import LIMIT, LIMIT_DEFAULT

OPERATIONS: Final = Operations()


class EntryId(msgspec.Struct):
    """The ID of a stream entry."""

    id: str


class Entry(EntryId):
    """A stream entry."""

    fields: list[Field]


@OPERATIONS.add(
    "GET /v1/keys/{key}/stream",
    "XRANGE {} - +",
    query=[shapes.cursor_like("[0-9]{1,20}-[0-9]{1,20}"), LIMIT],
    response=Page[Entry],
)
def list_entries(call: Call) -> Steps:
    """Read a stream, oldest entry first. Any entry's ID is a valid cursor."""
    limit = call.query.get("limit", LIMIT_DEFAULT)
    start = b"(" + call.query["cursor"] if "cursor" in call.query else b"-"
    found = yield b"XRANGE", call.key, start, b"+", b"COUNT", b"%d" % (limit + 1)
    entries = [Entry(entry_id.decode(), shapes.fields_of(flat)) for entry_id, flat in found[:limit]]
    return Page(entries, entries[-1].id if len(found) > limit else None)


@OPERATIONS.add("POST /v1/keys/{key}/stream", "XADD {} * field value", body=Fields, response=EntryId)
def add_entry(call: Call) -> Steps:
    """Append an entry to a stream."""
    return EntryId((yield b"XADD", call.key, b"*", *shapes.flat_words(call.body)).decode())
