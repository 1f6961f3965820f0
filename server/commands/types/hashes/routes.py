"""The HTTP routes of hashes."""

from typing import Final

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Steps
from everwrite.server.services.web.data.shapes import Added, Field, Fields, Page
from everwrite.server.services.web.data.type_routes import TypeRoutes
from everwrite.types.hashes.generated_client import MapView

OPERATIONS: Final = TypeRoutes()


@OPERATIONS.add("GET /v1/keys/{key}/hash", "HSCAN {} 0", query=shapes.PAGING, response=Page[Field])
def list_fields(call: Call) -> Steps:
    """List the fields of a hash."""
    cursor, flat = yield shapes.scan_command(call, b"HSCAN")
    return shapes.scanned_page(shapes.fields_of(flat), cursor)


OPERATIONS.expose("POST /v1/keys/{key}/hash", MapView.set, "Set fields of a hash.", body=Fields, response=Added)
OPERATIONS.expose("GET /v1/keys/{key}/hash/{field}", MapView.get, "Read a field of a hash.", response=bytes)
OPERATIONS.expose("PUT /v1/keys/{key}/hash/{field}", MapView.put, "Write a field of a hash.", body=bytes)
OPERATIONS.expose("DELETE /v1/keys/{key}/hash/{field}", MapView.discard, "Delete a field of a hash.")
