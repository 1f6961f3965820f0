"""The HTTP routes of sets."""

from typing import Final

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import Added, Members, Page
from everwrite.server.services.web.error_responses import not_found
from everwrite.server.services.web.specs import Binary, binary, raw

OPERATIONS: Final = Operations()


@OPERATIONS.add("GET /v1/keys/{key}/set", "SSCAN {} 0", query=shapes.PAGING, response=Page[Binary])
def list_members(call: Call) -> Steps:
    """List the members of a set."""
    cursor, members = yield shapes.scan_command(call, b"SSCAN")
    return shapes.scanned_page([binary(member) for member in members], cursor)


@OPERATIONS.add("POST /v1/keys/{key}/set", "SADD {} member", body=Members, response=Added)
def add_members(call: Call) -> Steps:
    """Add members to a set."""
    return Added((yield b"SADD", call.key, *map(raw, call.body.members)))


@OPERATIONS.add("GET /v1/keys/{key}/set/{member}", "SISMEMBER {} member")
def has_member(call: Call) -> Steps:
    """Test for a member of a set: 204 or 404."""
    if not (yield b"SISMEMBER", call.key, call.name):
        raise not_found("there is no such member")


@OPERATIONS.add("PUT /v1/keys/{key}/set/{member}", "SADD {} member")
def put_member(call: Call) -> Steps:
    """Add one member to a set."""
    yield b"SADD", call.key, call.name


@OPERATIONS.add("DELETE /v1/keys/{key}/set/{member}", "SREM {} member")
def delete_member(call: Call) -> Steps:
    """Remove a member from a set."""
    yield b"SREM", call.key, call.name
