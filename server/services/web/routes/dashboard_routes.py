"""Serves the dashboard's static files."""

from functools import cache
from importlib import resources
from pathlib import PurePath
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from everwrite.server.services.web.error_responses import not_found
from everwrite.server.services.web.routing import STATUS, Routes

ROUTES = Routes()

_MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_HEADERS: Final = {
    # Trusted Types without a policy make every assignment of a string to innerHTML and the like throw.
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
        "trusted-types 'none'"
    ),
    "cross-origin-opener-policy": "same-origin",
    "referrer-policy": "same-origin",
    # The files of two releases must not mix after an upgrade.
    "cache-control": "no-store",
}


@ROUTES.add("GET /", STATUS, response=str, media_type="text/html")
async def page() -> object:
    """Open the dashboard."""
    return _response("index.html")


@ROUTES.add("GET /dashboard/{name}", STATUS, response=str, media_type="*/*")
async def file(request: Request) -> object:
    """Get a script, style sheet or image of the dashboard."""
    return _response(request.path_params["name"])


@cache
def _files() -> dict[str, bytes]:
    entries = resources.files("everwrite.server.services.web.dashboard").iterdir()
    return {entry.name: entry.read_bytes() for entry in entries if PurePath(entry.name).suffix in _MEDIA_TYPES}


def _response(name: str) -> Response:
    content = _files().get(name)
    if content is None:
        raise not_found(f"the dashboard has no file {name[:100]!r}")
    return Response(content, headers=_HEADERS, media_type=_MEDIA_TYPES[PurePath(name).suffix])
