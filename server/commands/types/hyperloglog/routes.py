"""The HTTP routes of HyperLogLogs."""

from typing import Final

from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import Count, Members
from everwrite.server.services.web.specs import raw

OPERATIONS: Final = Operations()


@OPERATIONS.add("GET /v1/keys/{key}/hyperloglog", "PFCOUNT {}", response=Count)
def count_distinct(call: Call) -> Steps:
    """Estimate the number of distinct members of a HyperLogLog."""
    return Count((yield b"PFCOUNT", call.key))


@OPERATIONS.add("POST /v1/keys/{key}/hyperloglog", "PFADD {} member", body=Members)
def add_distinct(call: Call) -> Steps:
    """Add members to a HyperLogLog."""
    yield b"PFADD", call.key, *map(raw, call.body.members)
