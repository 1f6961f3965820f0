"""The HTTP routes of counters."""

from typing import Final

import msgspec

from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import Body, Int64

OPERATIONS: Final = Operations()


class Increment(Body):
    """How much to add; negative to subtract."""

    by: Int64 = 1


class Counter(msgspec.Struct):
    """The value after the increment, as this region sees it."""

    value: int


@OPERATIONS.add("POST /v1/keys/{key}/counter", "INCRBY {} 1", body=Increment, response=Counter)
def increment(call: Call) -> Steps:
    """Increment a counter."""
    return Counter((yield b"INCRBY", call.key, b"%d" % call.body.by))
