"""The HTTP routes of counters."""

from typing import Final

import msgspec

from everwrite.server.services.web.data.shapes import Body, Int64
from everwrite.server.services.web.data.type_routes import TypeRoutes
from everwrite.types.strings.generated_client import Counter as CounterView

OPERATIONS: Final = TypeRoutes()


class Increment(Body):
    """How much to add; negative to subtract."""

    by: Int64 = 1


class Counter(msgspec.Struct):
    """The value after the increment, as this region sees it."""

    value: int


OPERATIONS.expose(
    "POST /v1/keys/{key}/counter", CounterView.increment, "Increment a counter.", body=Increment, response=Counter
)
