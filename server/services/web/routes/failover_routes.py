"""Regions that are declared failed and restored by hand, over HTTP; and what had not left those that have ended."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.control.region_health.plan import Action
from everwrite.server.services.web.bodies import error_response, json_body, json_response
from everwrite.server.services.web.specs import describe

if TYPE_CHECKING:
    from everwrite.server.control.region_health.manual_failover import Failing

__all__ = ["failing_routes"]


class RegionRestore(msgspec.Struct, forbid_unknown_fields=True):
    """The region to return to service."""

    region: str
    force: bool = False


class RegionFailure(RegionRestore):
    """The region that has failed, who says so, and why."""

    by: Annotated[str, msgspec.Meta(min_length=1, max_length=100)] = "somebody"
    reason: Annotated[str, msgspec.Meta(max_length=1000)] = ""


class RegionPlan(msgspec.Struct, forbid_unknown_fields=True):
    """The action to preview; `to` goes with `drain`."""

    action: Action
    region: str
    to: Annotated[str, msgspec.Meta(min_length=1)] | None = None


def failing_routes(host: Failing, shown: Callable[[], list[dict[str, Any]]]) -> list[Route]:
    """The routes of /v1/regions that are about failures; `shown` gives what /v1/regions shows."""

    @describe(body=RegionFailure)
    async def fail(request: Request) -> Response:
        """Declare a region failed."""
        body = await json_body(request, RegionFailure, '{"region": "apac", "reason": "no power"}')
        refusal = host.fail(body.region, by=body.by, reason=body.reason, force=body.force)
        if refusal is not None:
            return error_response(409, "region_refused", refusal)
        return json_response(shown())

    @describe(body=RegionRestore)
    async def restore(request: Request) -> Response:
        """Return a failed or drained region to service."""
        body = await json_body(request, RegionRestore, '{"region": "apac"}')
        note = {"warnings": warnings} if (warnings := await host.restore(body.region, force=body.force)) else {}
        return json_response([each | note if each["region"] == body.region else each for each in shown()])

    @describe(body=RegionPlan)
    async def plan(request: Request) -> Response:
        """Preview a drain, failure or restore."""
        body = await json_body(request, RegionPlan, '{"action": "drain", "region": "apac", "to": "eu-west"}')
        if (body.action is Action.DRAIN) != (body.to is not None):
            raise HTTPException(400, "to names the target region: it is required for drain, and invalid otherwise")
        return json_response(host.plan(body.action, body.region, body.to))

    async def missed(_request: Request) -> Response:
        """List the writes that had not been replicated when a region failed."""
        return json_response(host.missed.shown())

    return [
        Route("/v1/regions/fail", fail, methods=["POST"]),
        Route("/v1/regions/restore", restore, methods=["POST"]),
        Route("/v1/regions/plan", plan, methods=["POST"]),
        Route("/v1/regions/missed", missed),
    ]
