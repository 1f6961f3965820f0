"""The routes that `everwrite backup` reads a region through. Except for the layout, replies are in msgpack."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.commands.auth.rules import READ
from everwrite.server.services.backup import messages
from everwrite.server.services.web.bodies import error_response, json_response
from everwrite.server.services.web.guard import USER_KEY
from everwrite.server.services.web.specs import Parameter, describe, moment, parse_query

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = ["backup_routes"]

T = TypeVar("T")

MSGPACK: Final = "application/msgpack"
NEEDED: Final = frozenset({b"dump", b"acl|getuser"})
_COMPLETED: Final = (moment("at_ms", "The time of the backup's state, in Unix ms.", required=True),)


def _relayed(kind: type[messages.Request]) -> Callable[[T], T]:
    names = ("node", *kind.__struct_fields__)
    query = [Parameter(name, "Set by `everwrite backup`.") for name in names]
    return describe(query=query, response=bytes, media_type=MSGPACK)


def backup_routes(node: HttpNode) -> list[Route]:
    """The routes below /v1/backup."""

    async def relay(request: Request, kind: type[messages.Request]) -> Response:
        # The files hold every key and the password hashes, so the admin right alone is not enough.
        name, client = request.scope[USER_KEY], "{}:{}".format(*request.client or ("unknown", 0))
        user = node.access.directory.users.get(name)
        if user is None or not any(
            each.all_databases
            and each.allowed() >= NEEDED
            and any(pattern == b"*" and mask & READ for pattern, mask in each.keys)
            for each in user.selectors
        ):
            node.access.audit.denied(name, client, "http", "command", b"backup")
            return error_response(
                403, "forbidden", "a backup needs the ACL rules +ew.admin +dump +acl|getuser %R~* alldbs"
            )
        query = dict(request.query_params)
        try:
            wanted = msgspec.convert(query, kind, strict=False)
        except msgspec.ValidationError as error:
            raise HTTPException(400, f"the query is invalid: {error}") from None
        source = query.get("node", "")
        reply = await node.backups.ask(source, wanted)
        if isinstance(wanted, messages.ReadTable | messages.ReadLog):
            # The guard audits no GET.
            node.access.audit.acted_repeatedly(name, client, f"GET {request.scope['path']}?node={source}".encode())
        return Response(reply, media_type=MSGPACK)

    @describe(response=messages.Layout)
    async def layout(_request: Request) -> Response:
        """Show which nodes a backup can read each partition from."""
        return json_response(msgspec.to_builtins(node.backups.layout()))

    @_relayed(messages.Synchronize)
    async def position(request: Request) -> Response:
        """For backups: wait until a node has all writes made so far, and get its log position."""
        return await relay(request, messages.Synchronize)

    @_relayed(messages.OpenSnapshot)
    async def open_snapshot(request: Request) -> Response:
        """For backups: keep a node's table files readable."""
        return await relay(request, messages.OpenSnapshot)

    @_relayed(messages.CloseSnapshot)
    async def close_snapshot(request: Request) -> Response:
        """For backups: release a snapshot."""
        return await relay(request, messages.CloseSnapshot)

    @_relayed(messages.ReadTable)
    async def table(request: Request) -> Response:
        """For backups: read from a table file of a snapshot."""
        return await relay(request, messages.ReadTable)

    @_relayed(messages.ReadLog)
    async def log(request: Request) -> Response:
        """For backups: read from a node's log."""
        return await relay(request, messages.ReadLog)

    @describe(query=_COMPLETED)
    async def completed(request: Request) -> Response:
        """For backups: record a complete one, so that its age can be monitored."""
        node.monitor.record_backup(parse_query(request.scope["query_string"], _COMPLETED)["at_ms"])
        return json_response({"backup_at_ms": node.monitor.vitals().backup_at_ms})

    return [
        Route("/v1/backup", layout),
        Route("/v1/backup/position", position),
        Route("/v1/backup/snapshot", open_snapshot, methods=["POST"]),
        Route("/v1/backup/snapshot", close_snapshot, methods=["DELETE"]),
        Route("/v1/backup/table", table),
        Route("/v1/backup/log", log),
        Route("/v1/backup/completed", completed, methods=["POST"]),
    ]
