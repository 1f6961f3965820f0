"""The HTTP routes of lists."""

from typing import Annotated, Final, Literal

import msgspec

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Steps
from everwrite.server.services.web.data.shapes import SOME, Body, Page
from everwrite.server.services.web.data.type_routes import TypeRoutes, command_of, right_of
from everwrite.server.services.web.specs import LIMIT_MAX, Binary, binary, raw
from everwrite.types.lists.generated_client import SequenceView

OPERATIONS: Final = TypeRoutes()
Side = Literal["left", "right"]


class Push(Body):
    """Values to push, one after the other."""

    values: Annotated[list[Binary], SOME]
    side: Side = "right"


class Length(msgspec.Struct):
    """The length of the list after the push."""

    length: int


class Pop(Body):
    """How many values to remove at most, and from which end."""

    count: Annotated[int, msgspec.Meta(ge=1, le=LIMIT_MAX)] = 1
    side: Side = "left"


class Values(msgspec.Struct):
    """The values that were removed."""

    values: list[Binary]


@OPERATIONS.add("GET /v1/keys/{key}/list", right_of(SequenceView.slice), query=shapes.PAGING, response=Page[Binary])
def list_values(call: Call) -> Steps:
    """Read a list from the left."""
    offset, limit = shapes.window(call)
    values = yield command_of(SequenceView.slice, call, offset, offset + limit + 1)
    return shapes.windowed_page([binary(value) for value in values], offset, limit)


@OPERATIONS.add("POST /v1/keys/{key}/list", "RPUSH {} value", body=Push, response=Length)
def push(call: Call) -> Steps:
    """Push values onto a list."""
    command = b"LPUSH" if call.body.side == "left" else b"RPUSH", call.key, *map(raw, call.body.values)
    call.authorize(command)
    return Length((yield command))


@OPERATIONS.add("POST /v1/keys/{key}/list/pop", "LPOP {}", body=Pop, response=Values)
def pop(call: Call) -> Steps:
    """Remove and return values from one end of a list."""
    command = b"LPOP" if call.body.side == "left" else b"RPOP", call.key, b"%d" % call.body.count
    call.authorize(command)
    return Values([binary(value) for value in (yield command) or ()])
