"""A repair over HTTP: begin one, and see what it has found."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.services.web.bodies import error_response, json_body, task_response
from everwrite.server.services.web.specs import describe

if TYPE_CHECKING:
    from everwrite.server.control.healing.manual_repair import ManualRepair

__all__ = ["repair_routes"]


class RepairOptions(msgspec.Struct, forbid_unknown_fields=True):
    """What a repair shall be."""

    dry_run: bool = False
    thorough: bool = False


def repair_routes(host: ManualRepair) -> list[Route]:
    """The routes of /v1/repair."""

    async def show(_request: Request) -> Response:
        """Get the progress of the latest repair."""
        return task_response(host.status())

    @describe(body=RepairOptions)
    async def start(request: Request) -> Response:
        """Compare and repair the replicas of this node's keys."""
        body = await json_body(request, RepairOptions, '{"dry_run": true}')
        if not host.start(dry_run=body.dry_run, thorough=body.thorough):
            message = "a repair is already running: GET /v1/repair shows its progress"
            return error_response(409, "repair_running", message)
        return task_response(host.status())

    return [Route("/v1/repair", show), Route("/v1/repair", start, methods=["POST"])]
