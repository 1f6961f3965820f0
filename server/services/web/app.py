"""The ASGI application of a node: its routes, and the error responses that they share.

Routes are matched on the path as it was sent, still percent-encoded: a key is one path segment whatever bytes it holds,
so that `/v1/keys/a%2Fwhy` is the key `a/why` and never the route `why` of the key `a`.
"""

from functools import cache
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match
from starlette.types import ASGIApp, Receive, Scope, Send

from everwrite.errors import EverwriteError
from everwrite.server.services.web.bodies import error_response, response_of
from everwrite.server.services.web.error_responses import ApiError, response_to
from everwrite.server.services.web.openapi import openapi_document
from everwrite.server.services.web.route_table import ROUTES
from everwrite.server.services.web.transport.connection import FAILURE

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = ["make_app"]


def make_app(node: HttpNode) -> ASGIApp:
    """The ASGI application of a node. The server below it must give `raw_path`."""
    app = Starlette(
        routes=ROUTES,
        exception_handlers={
            404: _no_route,
            405: _wrong_method,
            ApiError: _known_error,
            EverwriteError: _known_error,
            Exception: _unexpected_error,
        },
    )
    app.state.node, app.state.document = node, cache(lambda: openapi_document(ROUTES))
    app.router.redirect_slashes = False

    async def on_raw_path(scope: Scope, receive: Receive, send: Send) -> None:
        await app({**scope, "path": scope["raw_path"].decode("latin-1")}, receive, send)

    return on_raw_path


async def _no_route(request: Request, _error: Exception) -> Response:
    path = request.scope["path"]
    hint = "; a slash in a key is written %2F" if path.startswith("/v1/keys/") else ""
    return error_response(404, "not_found", f"there is nothing at {path[:200]}{hint}")


async def _wrong_method(request: Request, _error: Exception) -> Response:
    # Starlette names only the methods of the first route with this path.
    same = [route for route in request.app.routes if route.matches(request.scope)[0] is Match.PARTIAL]
    allowed = ", ".join(sorted({method for route in same for method in route.methods}))
    message = f"{request.method} is not allowed at {request.scope['path'][:200]}"
    return error_response(405, "method_not_allowed", message, {"allow": allowed})


async def _known_error(_request: Request, error: Exception) -> Response:
    return response_of(response_to(error))


async def _unexpected_error(_request: Request, _error: Exception) -> Response:
    return error_response(500, "internal_error", FAILURE)
