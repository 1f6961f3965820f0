"""Regions that are declared failed and restored by hand, over HTTP; and what had not left those that have ended."""

from typing import TYPE_CHECKING, Annotated

import msgspec

from everwrite.server.control.region_health.plan import Action
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.server.services.web.routing import Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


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


@ROUTES.add("POST /v1/regions/fail", body=RegionFailure, example='{"region": "apac", "reason": "no power"}')
async def fail(node: HttpNode, body: RegionFailure) -> object:
    """Declare a region failed."""
    refusal = node.failing.fail(body.region, by=body.by, reason=body.reason, force=body.force)
    if refusal is not None:
        raise ApiError(409, "region_refused", refusal)
    return node.regions.shown()


@ROUTES.add("POST /v1/regions/restore", body=RegionRestore, example='{"region": "apac"}')
async def restore(node: HttpNode, body: RegionRestore) -> object:
    """Return a failed or drained region to service."""
    note = {"warnings": warnings} if (warnings := await node.failing.restore(body.region, force=body.force)) else {}
    return [each | note if each["region"] == body.region else each for each in node.regions.shown()]


@ROUTES.add("POST /v1/regions/plan", body=RegionPlan, example='{"action": "drain", "region": "apac", "to": "eu-west"}')
async def plan(node: HttpNode, body: RegionPlan) -> object:
    """Preview a drain, failure or restore."""
    if (body.action is Action.DRAIN) != (body.to is not None):
        raise bad_request("to names the target region: it is required for drain, and invalid otherwise")
    return node.failing.plan(body.action, body.region, body.to)


@ROUTES.add("GET /v1/regions/missed", "EW.CONFLICTS")
async def missed(node: HttpNode) -> object:
    """List the writes that had not been replicated when a region failed."""
    return node.failing.missed.shown()
