"""The ASGI application of a node: its routes, and the error responses that they share.

Routes are matched on the path as it was sent, still percent-encoded: a key is one path segment whatever bytes it holds,
so that `/v1/keys/a%2Fwhy` is the key `a/why` and never the route `why` of the key `a`.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.convertors import Convertor, register_url_convertor
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match
from starlette.types import ASGIApp, Receive, Scope, Send

from everwrite.errors import EverwriteError
from everwrite.server.services.web import metrics
from everwrite.server.services.web.bodies import error_response, json_response, response_of
from everwrite.server.services.web.data.data_routes import data_routes
from everwrite.server.services.web.error_responses import ApiError, response_to
from everwrite.server.services.web.openapi import openapi_document
from everwrite.server.services.web.routes.backup_routes import backup_routes
from everwrite.server.services.web.routes.cluster_routes import cluster_routes
from everwrite.server.services.web.routes.config_routes import config_routes
from everwrite.server.services.web.routes.conflict_routes import conflict_routes
from everwrite.server.services.web.routes.dashboard_routes import dashboard_routes
from everwrite.server.services.web.routes.database_routes import database_routes
from everwrite.server.services.web.routes.erasure_routes import erasure_routes
from everwrite.server.services.web.routes.failover_routes import failing_routes
from everwrite.server.services.web.routes.feed_routes import feed_routes
from everwrite.server.services.web.routes.home_routes import home_routes
from everwrite.server.services.web.routes.lab_routes import lab_routes
from everwrite.server.services.web.routes.operation_routes import operation_routes
from everwrite.server.services.web.routes.plan_routes import plan_routes
from everwrite.server.services.web.routes.region_routes import region_routes
from everwrite.server.services.web.routes.repair_routes import repair_routes
from everwrite.server.services.web.routes.ring_routes import ring_routes
from everwrite.server.services.web.routes.takeover_routes import takeover_routes
from everwrite.server.services.web.routes.upgrade_routes import upgrade_routes
from everwrite.server.services.web.routing import Routes
from everwrite.server.services.web.transport.connection import FAILURE

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = ["make_app", "routes_of"]


class _SegmentConvertor(Convertor[str]):
    """One path segment, still encoded; the empty one is the empty key."""

    regex = "[^/]*"

    def convert(self, value: str) -> str:
        return value

    def to_string(self, value: str) -> str:
        return value


register_url_convertor("segment", _SegmentConvertor())


def routes_of(node: HttpNode) -> Routes:
    """All routes of a node."""
    routes = Routes()
    _node_routes(routes, node)
    data_routes(routes, node)
    feed_routes(routes, node)
    repair_routes(routes, node.repairs)
    ring_routes(routes, node.ring, node.multi_key_traffic, node.pin)
    region_routes(routes, node.regions, node.health)
    failing_routes(routes, node.failing, node.regions.shown)
    takeover_routes(routes, node)
    home_routes(routes, node.homes, node.mover, node.orders)
    database_routes(routes, node.standby)
    conflict_routes(routes, node)
    config_routes(routes, node.configuration, lambda *entry: node.access.audit.acted(*entry))
    plan_routes(routes, node)
    operation_routes(routes, node)
    backup_routes(routes, node)
    erasure_routes(routes, node)
    upgrade_routes(routes, node)
    cluster_routes(routes, node)
    lab_routes(routes, lambda: node.lab)
    dashboard_routes(routes)
    return routes


def make_app(node: HttpNode) -> ASGIApp:
    """The ASGI application of a node. The server below it must give `raw_path`."""
    app = Starlette(
        routes=routes_of(node),
        exception_handlers={
            HTTPException: _http_error,
            ApiError: _known_error,
            EverwriteError: _known_error,
            Exception: _unexpected_error,
        },
    )
    app.router.redirect_slashes = False

    async def on_raw_path(scope: Scope, receive: Receive, send: Send) -> None:
        await app({**scope, "path": scope["raw_path"].decode("latin-1")}, receive, send)

    return on_raw_path


def _node_routes(routes: Routes, node: HttpNode) -> None:
    document = cache(lambda: openapi_document(routes))

    @routes.add("GET /livez")
    async def livez() -> object:
        """Liveness probe: 200 while the process answers."""
        return {"live": True}

    @routes.add("GET /readyz", other_statuses={503: "Not ready; `reasons` says why."})
    async def readyz(request: Request) -> object:
        """Readiness probe: 200 if the node can serve, else 503."""
        reasons = node.ready_reasons()
        shown = {"ready": not reasons, "reasons": reasons, "recovering": node.coordination.recovering}
        # No reason to be unready: load balancers would drop every node of the region.
        shown["recovering_from"] = node.health.recovering_from()
        # HAProxy takes a 404 to mean: send no new clients, but leave the present ones alone.
        if node.state == "draining" and request.query_params.get("draining") == "404":
            return json_response(shown, 404)
        return json_response(shown, 503 if reasons else 200)

    @routes.add("GET /metrics", response=str, media_type="text/plain")
    async def scrape() -> object:
        """Get the metrics in the Prometheus text format."""
        return Response(metrics.render(node), media_type=metrics.CONTENT_TYPE)

    @routes.add("GET /openapi.json")
    async def openapi() -> object:
        """Get the OpenAPI document of these routes."""
        return document()

    @routes.add("GET /v1/status")
    async def status() -> object:
        """Get the state of this node and of its peers."""
        return node.status()


async def _http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    path = request.scope["path"]
    if error.status_code == 404 and "endpoint" not in request.scope:
        hint = "; a slash in a key is written %2F" if path.startswith("/v1/keys/") else ""
        error = HTTPException(404, f"there is nothing at {path[:200]}{hint}")
    elif error.status_code == 405:
        # Starlette names only the methods of the first route with this path.
        same = [route for route in request.app.routes if route.matches(request.scope)[0] is Match.PARTIAL]
        allowed = ", ".join(sorted({method for route in same for method in route.methods}))
        error = HTTPException(405, f"{request.method} is not allowed at {path[:200]}", {"allow": allowed})
    return response_of(response_to(error))


async def _known_error(_request: Request, error: Exception) -> Response:
    return response_of(response_to(error))


async def _unexpected_error(_request: Request, _error: Exception) -> Response:
    return error_response(500, "internal_error", FAILURE)
