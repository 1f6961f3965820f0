"""The regions over HTTP: who is there, how to take one out of service, and how to give one up that is gone for good."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec

from everwrite.server.services.web.bodies import error_response, task_response
from everwrite.server.services.web.routing import Routes

if TYPE_CHECKING:
    from everwrite.server.control.region_health.health_agent import HealthAgent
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


def region_routes(routes: Routes, host: LocalRegions, health: HealthAgent) -> None:
    """Add the routes below /v1/regions, /v1/health, /v1/listeners and /v1/share."""

    @routes.add("GET /v1/regions")
    async def show() -> object:
        """List the regions and their nodes."""
        return host.shown()

    @routes.add("POST /v1/regions/expel", body=Expulsion, example='{"region": "apac"}')
    async def expel(body: Expulsion) -> object:
        """Expel a region that is permanently gone."""
        refusal = host.expel(body.region, force=body.force, dry_run=body.dry_run)
        if refusal is not None:
            return error_response(409, "region_refused", refusal)
        return host.shown()

    @routes.add("POST /v1/regions/drain", body=Drain, example='{"region": "apac", "to": "eu-west"}')
    async def drain(body: Drain) -> object:
        """Start draining a region to another one."""
        host.drain(body.region, body.to, force=body.force)
        return task_response(host.draining())

    @routes.add("GET /v1/regions/drain")
    async def draining() -> object:
        """Get the progress of the latest drain."""
        return task_response(host.draining())

    @routes.add("GET /v1/health")
    async def show_health() -> object:
        """Get the health of all regions, as this node sees it."""
        return health.status()

    @routes.add("GET /v1/listeners")
    async def show_listeners() -> object:
        """List the client addresses of all nodes."""
        return health.listeners()

    @routes.add("GET /v1/share")
    async def show_share() -> object:
        """Get this node's weight for load balancers."""
        return {"share": health.share}

    @routes.add("POST /v1/share", body=Share, example='{"share": 0.5}')
    async def set_share(body: Share) -> object:
        """Set this node's weight for load balancers."""
        if not health.set_share(body.share):
            message = (
                "the node has no agent_check, from which load balancers would read its weight: nothing was changed"
            )
            return error_response(409, "no_agent_check", message)
        return {"share": health.share}

    @routes.add("GET /v1/regions/converged")
    async def proof() -> object:
        """Get the result of the latest convergence check."""
        return task_response(host.proof())

    @routes.add("POST /v1/regions/converged")
    async def prove() -> object:
        """Start checking that all regions hold the same data."""
        host.prove()
        return task_response(host.proof())
