"""Erasures over HTTP: start one, list them, and follow one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol
from urllib.parse import unquote_to_bytes

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.errors import ConfigError
from everwrite.server.commands.handlers.erasures import Order
from everwrite.server.control.erasure.service import Erasures, ErasureStatus
from everwrite.server.services.web.bodies import error_response, json_body, json_response
from everwrite.server.services.web.guard import USER_KEY
from everwrite.server.services.web.specs import Parameter, describe, parse_query
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.services.admin.access import Access

__all__ = ["ErasingNode", "erasure_routes"]

_ID: Final = (Parameter("id", "The id of an erasure.", required=True),)


class ErasingNode(Protocol):
    """The part of a node that erasures use."""

    @property
    def access(self) -> Access: ...
    @property
    def erasures(self) -> Erasures: ...


class ErasureRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Either `keys` or a `prefix`, in UTF-8 with other bytes and % percent-encoded. By default in all `databases`."""

    keys: list[str] = []
    prefix: str | None = None
    databases: list[int] = []
    dry_run: bool = False


def erasure_routes(node: ErasingNode) -> list[Route]:
    """The routes of /v1/erasures."""

    @describe(body=ErasureRequest, response=ErasureStatus)
    async def start(request: Request) -> Response:
        """Erase keys, and their bytes, on every node."""
        body = await json_body(request, ErasureRequest, '{"keys": ["user:1"]}')
        name, client = request.scope[USER_KEY], "{}:{}".format(*request.client or ("unknown", 0))
        user = node.access.directory.users.get(name)
        if user is None or not user.unrestricted:
            node.access.audit.denied(name, client, "http", "command", b"erase")
            return error_response(403, "forbidden", "an erasure needs an unrestricted user")
        keys, prefix = (
            [*map(unquote_to_bytes, body.keys)],
            None if body.prefix is None else unquote_to_bytes(body.prefix),
        )
        try:
            order = node.erasures.start(keys, prefix, body.databases, dry_run=body.dry_run)
        except ConfigError as error:
            raise HTTPException(400, str(error)) from None
        # Without the names, which the log would keep.
        what = plural(len(keys), "key") if keys else "a prefix"
        where = ",".join(map(str, order.databases)) if body.databases else "all"
        action = f"ERASE {order.id}{' (dry run)' * body.dry_run}: {what}, databases {where}"
        node.access.audit.acted(name, client, action.encode())
        return json_response(msgspec.to_builtins(node.erasures.status(order.id)))

    @describe(response=list[Order])
    async def orders(_request: Request) -> Response:
        """List the erasures, with the hashes by which a restore skips their keys."""
        return json_response(msgspec.to_builtins(node.erasures.orders()))

    @describe(query=_ID, response=ErasureStatus)
    async def progress(request: Request) -> Response:
        """Get the progress of an erasure."""
        if (status := node.erasures.status(parse_query(request.scope["query_string"], _ID)["id"][:100])) is None:
            return error_response(404, "not_found", "this node knows no such erasure: see `everwrite erasures`")
        return json_response(msgspec.to_builtins(status))

    return [
        Route("/v1/erasures", start, methods=["POST"]),
        Route("/v1/erasures", orders),
        Route("/v1/erasures/progress", progress),
    ]
