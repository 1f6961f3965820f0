"""The HTTP routes of sets."""

from typing import Final

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Steps
from everwrite.server.services.web.data.shapes import Added, Members, Page
from everwrite.server.services.web.data.type_routes import TypeRoutes
from everwrite.server.services.web.specs import Binary, binary
from everwrite.types.sets.generated_client import SetView

OPERATIONS: Final = TypeRoutes()


@OPERATIONS.add("GET /v1/keys/{key}/set", "SSCAN {} 0", query=shapes.PAGING, response=Page[Binary])
def list_members(call: Call) -> Steps:
    """List the members of a set."""
    cursor, members = yield shapes.scan_command(call, b"SSCAN")
    return shapes.scanned_page([binary(member) for member in members], cursor)


OPERATIONS.expose("POST /v1/keys/{key}/set", SetView.add, "Add members to a set.", body=Members, response=Added)
OPERATIONS.expose("GET /v1/keys/{key}/set/{member}", SetView.contains, "Test for a member of a set: 204 or 404.")
OPERATIONS.expose("PUT /v1/keys/{key}/set/{member}", SetView.add, "Add one member to a set.")
OPERATIONS.expose("DELETE /v1/keys/{key}/set/{member}", SetView.discard, "Remove a member from a set.")
