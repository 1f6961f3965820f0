"""The routes about the node itself: probes, metrics, its status, and the description of all routes."""

from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import Response

from everwrite.server.services.web import metrics
from everwrite.server.services.web.bodies import json_response
from everwrite.server.services.web.routing import OPEN, STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


@ROUTES.add("GET /livez", OPEN)
async def livez() -> object:
    """Liveness probe: 200 while the process answers."""
    return {"live": True}


@ROUTES.add("GET /readyz", OPEN, other_statuses={503: "Not ready; `reasons` says why."})
async def readyz(node: HttpNode, request: Request) -> object:
    """Readiness probe: 200 if the node can serve, else 503."""
    reasons = node.ready_reasons()
    shown = {"ready": not reasons, "reasons": reasons, "recovering": node.coordination.recovering}
    # No reason to be unready: load balancers would drop every node of the region.
    shown["recovering_from"] = node.health.recovering_from()
    # HAProxy takes a 404 to mean: send no new clients, but leave the present ones alone.
    if node.state == "draining" and request.query_params.get("draining") == "404":
        return json_response(shown, 404)
    return json_response(shown, 503 if reasons else 200)


@ROUTES.add("GET /metrics", STATUS, response=str, media_type="text/plain")
async def scrape(node: HttpNode) -> object:
    """Get the metrics in the Prometheus text format."""
    return Response(metrics.render(node), media_type=metrics.CONTENT_TYPE)


@ROUTES.add("GET /openapi.json", STATUS)
async def openapi(request: Request) -> object:
    """Get the OpenAPI document of these routes."""
    return request.app.state.document()


@ROUTES.add("GET /v1/status", STATUS)
async def status(node: HttpNode) -> object:
    """Get the state of this node and of its peers."""
    return node.status()
