"""The HTTP routes of HyperLogLogs."""

from typing import Final

from everwrite.server.services.web.data.shapes import Count, Members
from everwrite.server.services.web.data.type_routes import TypeRoutes
from everwrite.types.hyperloglog.generated_client import HyperLogLog

OPERATIONS: Final = TypeRoutes()


OPERATIONS.expose(
    "GET /v1/keys/{key}/hyperloglog",
    HyperLogLog.count,
    "Estimate the number of distinct members of a HyperLogLog.",
    response=Count,
)
OPERATIONS.expose("POST /v1/keys/{key}/hyperloglog", HyperLogLog.add, "Add members to a HyperLogLog.", body=Members)
