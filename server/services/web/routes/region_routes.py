"""The regions over HTTP: who is there, how to take one out of service, and how to give one up that is gone for good."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.services.web.bodies import error_response, json_body, json_response, task_response
from everwrite.server.services.web.routes.failover_routes import failing_routes
from everwrite.server.services.web.specs import describe

if TYPE_CHECKING:
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.control.region_health.manual_failover import Failing
    from everwrite.server.control.rings.ring_host import LocalRegions

__all__ = ["region_routes"]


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


def region_routes(host: LocalRegions, health: HealthAgent, failing: Failing) -> list[Route]:
    """The routes below /v1/regions, /v1/health, /v1/listeners and /v1/share."""

    async def show(_request: Request) -> Response:
        """List the regions and their nodes."""
        return json_response(host.shown())

    @describe(body=Expulsion)
    async def expel(request: Request) -> Response:
        """Expel a region that is permanently gone."""
        body = await json_body(request, Expulsion, '{"region": "apac"}')
        refusal = host.expel(body.region, force=body.force, dry_run=body.dry_run)
        if refusal is not None:
            return error_response(409, "region_refused", refusal)
        return json_response(host.shown())

    @describe(body=Drain)
    async def drain(request: Request) -> Response:
        """Start draining a region to another one."""
        body = await json_body(request, Drain, '{"region": "apac", "to": "eu-west"}')
        host.drain(body.region, body.to, force=body.force)
        return task_response(host.draining())

    async def draining(_request: Request) -> Response:
        """Get the progress of the latest drain."""
        return task_response(host.draining())

    async def show_health(_request: Request) -> Response:
        """Get the health of all regions, as this node sees it."""
        return json_response(health.status())

    async def show_listeners(_request: Request) -> Response:
        """List the client addresses of all nodes."""
        return json_response(health.listeners())

    async def show_share(_request: Request) -> Response:
        """Get this node's weight for load balancers."""
        return json_response({"share": health.share})

    @describe(body=Share)
    async def set_share(request: Request) -> Response:
        """Set this node's weight for load balancers."""
        body = await json_body(request, Share, '{"share": 0.5}')
        if not health.set_share(body.share):
            message = (
                "the node has no agent_check, from which load balancers would read its weight: nothing was changed"
            )
            return error_response(409, "no_agent_check", message)
        return json_response({"share": health.share})

    async def proof(_request: Request) -> Response:
        """Get the result of the latest convergence check."""
        return task_response(host.proof())

    async def prove(_request: Request) -> Response:
        """Start checking that all regions hold the same data."""
        host.prove()
        return task_response(host.proof())

    return [
        Route("/v1/health", show_health),
        Route("/v1/listeners", show_listeners),
        Route("/v1/share", show_share),
        Route("/v1/share", set_share, methods=["POST"]),
        Route("/v1/regions", show),
        *failing_routes(failing, host.shown),
        Route("/v1/regions/expel", expel, methods=["POST"]),
        Route("/v1/regions/drain", draining),
        Route("/v1/regions/drain", drain, methods=["POST"]),
        Route("/v1/regions/converged", proof),
        Route("/v1/regions/converged", prove, methods=["POST"]),
    ]
