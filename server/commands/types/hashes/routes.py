"""The HTTP routes of hashes."""

from typing import Final

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import Added, Field, Fields, Page
from everwrite.server.services.web.error_responses import not_found

OPERATIONS: Final = Operations()


@OPERATIONS.add("GET /v1/keys/{key}/hash", "HSCAN {} 0", query=shapes.PAGING, response=Page[Field])
def list_fields(call: Call) -> Steps:
    """List the fields of a hash."""
    cursor, flat = yield shapes.scan_command(call, b"HSCAN")
    return shapes.scanned_page(shapes.fields_of(flat), cursor)


@OPERATIONS.add("POST /v1/keys/{key}/hash", "HSET {} field value", body=Fields, response=Added)
def set_fields(call: Call) -> Steps:
    """Set fields of a hash."""
    return Added((yield b"HSET", call.key, *shapes.flat_words(call.body)))


@OPERATIONS.add("GET /v1/keys/{key}/hash/{field}", "HGET {} field", response=bytes)
def get_field(call: Call) -> Steps:
    """Read a field of a hash."""
    value = yield b"HGET", call.key, call.name
    if value is None:
        raise not_found("there is no such field")
    return value


@OPERATIONS.add("PUT /v1/keys/{key}/hash/{field}", "HSET {} field value", body=bytes)
def put_field(call: Call) -> Steps:
    """Write a field of a hash."""
    yield b"HSET", call.key, call.name, call.body


@OPERATIONS.add("DELETE /v1/keys/{key}/hash/{field}", "HDEL {} field")
def delete_field(call: Call) -> Steps:
    """Delete a field of a hash."""
    yield b"HDEL", call.key, call.name
