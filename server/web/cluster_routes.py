"""The whole cluster from one node: its status, and one key in every region."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import quote, urlencode

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.inspection.key_report import PREVIEWS, preview_command
from everwrite.server.web.bodies import json_response
from everwrite.server.web.guard import AUTHORIZE_KEY, USER_KEY
from everwrite.server.web.specs import Parameter, describe, parse_key, parse_query
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.inspection.inspector import Inspector
    from everwrite.server.server_commands.access import Access
    from everwrite.server.web.lab_routes import LabHost

__all__ = ["ClusterNode", "cluster_routes"]

# The key is not a path segment, because browsers remove the segments . and ..
_KEY_QUERY: Final = (
    Parameter("key", "The key.", parse=lambda text: parse_key(quote(text, encoding="latin-1").encode()), required=True),
    Parameter("region", "Ask only this region."),
)


class ClusterNode(Protocol):
    """The parts of a node that these routes use. `lab` is None outside `everwrite lab`."""

    @property
    def access(self) -> Access: ...
    @property
    def inspector(self) -> Inspector: ...
    @property
    def lab(self) -> LabHost | None: ...


def cluster_routes(node: ClusterNode) -> list[Route]:
    """The routes of /v1/cluster."""

    async def status(_request: Request) -> Response:
        """Get the status of all regions, nodes and links."""
        return json_response(await node.inspector.status())

    @describe(query=_KEY_QUERY)
    async def key_by_region(request: Request) -> Response:
        """Get a key's value in each region, and why it won."""
        query = parse_query(request.scope["query_string"], _KEY_QUERY)
        key, only = query["key"], query.get("region")
        access, user = node.access, request.scope[USER_KEY]
        request.scope[AUTHORIZE_KEY](user, (b"EW.WHY", key))
        previews = [kind for kind in PREVIEWS if access.policy.check(user, preview_command(kind, key)) is None]
        regions = await node.inspector.key(key, previews, only)
        if not regions:
            raise HTTPException(404, f"there is no region {str(only)[:100]!r}")
        if node.lab is not None and only is None:
            regions = [await _across_cut(node.lab, request, key, each) if each["error"] else each for each in regions]
        return json_response({"key": shown_bytes(key, whole=True), "regions": regions})

    return [Route("/v1/cluster", status), Route("/v1/cluster/key", key_by_region)]


async def _across_cut(lab: LabHost, request: Request, key: bytes, failed: dict[str, Any]) -> dict[str, Any]:
    """Ask an isolated region of a lab on its HTTP port, as the same user, so that divergence stays visible."""
    target = "/v1/cluster/key?" + urlencode({"key": key, "region": failed["region"]})
    answer = await lab.get(failed["region"], target, request.headers.get("authorization"))
    return failed if answer is None else dict(answer["regions"][0])
