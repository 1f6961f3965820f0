"""A repair over HTTP: begin one, and see what it has found."""

from typing import TYPE_CHECKING

import msgspec

from everwrite.server.services.web.bodies import task_response
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


class RepairOptions(msgspec.Struct, forbid_unknown_fields=True):
    """What a repair shall be."""

    dry_run: bool = False
    thorough: bool = False


@ROUTES.add("GET /v1/repair", STATUS)
async def show(node: HttpNode) -> object:
    """Get the progress of the latest repair."""
    return task_response(node.repairs.status())


@ROUTES.add("POST /v1/repair", body=RepairOptions, example='{"dry_run": true}')
async def start(node: HttpNode, body: RepairOptions) -> object:
    """Compare and repair the replicas of this node's keys."""
    if not node.repairs.start(dry_run=body.dry_run, thorough=body.thorough):
        message = "a repair is already running: GET /v1/repair shows its progress"
        raise ApiError(409, "repair_running", message)
    return task_response(node.repairs.status())
