"""The regions over HTTP: who is there, how to take one out of service, and how to give one up that is gone for good."""

from typing import TYPE_CHECKING, Annotated

import msgspec

from everwrite.server.services.web.bodies import task_response
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


class Expulsion(msgspec.Struct, forbid_unknown_fields=True):
    """The region to expel; with `force`, also while it is connected. `dry_run` only checks."""

    region: str
    force: bool = False
    dry_run: bool = False


class Drain(msgspec.Struct, forbid_unknown_fields=True):
    """The region to drain, and the one that takes its writes."""

    region: str
    to: Annotated[str, msgspec.Meta(min_length=1)]
    force: bool = False


class Share(msgspec.Struct, forbid_unknown_fields=True):
    """The part of its clients that the node wants, from 0 to 1."""

    share: Annotated[float, msgspec.Meta(ge=0, le=1)]


@ROUTES.add("GET /v1/regions", STATUS)
async def show(node: HttpNode) -> object:
    """List the regions and their nodes."""
    return node.regions.shown()


@ROUTES.add("POST /v1/regions/expel", body=Expulsion, example='{"region": "apac"}')
async def expel(node: HttpNode, body: Expulsion) -> object:
    """Expel a region that is permanently gone."""
    refusal = node.regions.expel(body.region, force=body.force, dry_run=body.dry_run)
    if refusal is not None:
        raise ApiError(409, "region_refused", refusal)
    return node.regions.shown()


@ROUTES.add("POST /v1/regions/drain", body=Drain, example='{"region": "apac", "to": "eu-west"}')
async def drain(node: HttpNode, body: Drain) -> object:
    """Start draining a region to another one."""
    node.regions.drain(body.region, body.to, force=body.force)
    return task_response(node.regions.draining())


@ROUTES.add("GET /v1/regions/drain", STATUS)
async def draining(node: HttpNode) -> object:
    """Get the progress of the latest drain."""
    return task_response(node.regions.draining())


@ROUTES.add("GET /v1/health", STATUS)
async def show_health(node: HttpNode) -> object:
    """Get the health of all regions, as this node sees it."""
    return node.health.status()


@ROUTES.add("GET /v1/listeners", STATUS)
async def show_listeners(node: HttpNode) -> object:
    """List the client addresses of all nodes."""
    return node.health.listeners()


@ROUTES.add("GET /v1/share", STATUS)
async def show_share(node: HttpNode) -> object:
    """Get this node's weight for load balancers."""
    return {"share": node.health.share}


@ROUTES.add("POST /v1/share", body=Share, example='{"share": 0.5}')
async def set_share(node: HttpNode, body: Share) -> object:
    """Set this node's weight for load balancers."""
    if not node.health.set_share(body.share):
        message = "the node has no agent_check, from which load balancers would read its weight: nothing was changed"
        raise ApiError(409, "no_agent_check", message)
    return {"share": node.health.share}


@ROUTES.add("GET /v1/regions/converged", STATUS)
async def proof(node: HttpNode) -> object:
    """Get the result of the latest convergence check."""
    return task_response(node.regions.proof())


@ROUTES.add("POST /v1/regions/converged")
async def prove(node: HttpNode) -> object:
    """Start checking that all regions hold the same data."""
    node.regions.prove()
    return task_response(node.regions.proof())
