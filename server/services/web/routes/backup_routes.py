"""The routes that `everwrite backup` reads a region through. Except for the layout, replies are in msgpack."""

from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from everwrite.server.commands.auth.rules import READ
from everwrite.server.services.backup import messages
from everwrite.server.services.web.bodies import error_response
from everwrite.server.services.web.routing import USER_KEY, Query, Routes
from everwrite.server.services.web.specs import Parameter, moment

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


MSGPACK: Final = "application/msgpack"
NEEDED: Final = frozenset({b"dump", b"acl|getuser"})
_COMPLETED: Final = (moment("at_ms", "The time of the backup's state, in Unix ms.", required=True),)


def _relayed(kind: type[messages.Request]) -> dict[str, Any]:
    names = ("node", *kind.__struct_fields__)
    query = [Parameter(name, "Set by `everwrite backup`.") for name in names]
    return {"query": query, "response": bytes, "media_type": MSGPACK}


async def _relay(node: HttpNode, request: Request, kind: type[messages.Request]) -> Response:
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
        return error_response(403, "forbidden", "a backup needs the ACL rules +ew.admin +dump +acl|getuser %R~* alldbs")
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


@ROUTES.add("GET /v1/backup", response=messages.Layout)
async def layout(node: HttpNode) -> object:
    """Show which nodes a backup can read each partition from."""
    return node.backups.layout()


@ROUTES.add("GET /v1/backup/position", **_relayed(messages.Synchronize))
async def position(node: HttpNode, request: Request) -> object:
    """For backups: wait until a node has all writes made so far, and get its log position."""
    return await _relay(node, request, messages.Synchronize)


@ROUTES.add("POST /v1/backup/snapshot", **_relayed(messages.OpenSnapshot))
async def open_snapshot(node: HttpNode, request: Request) -> object:
    """For backups: keep a node's table files readable."""
    return await _relay(node, request, messages.OpenSnapshot)


@ROUTES.add("DELETE /v1/backup/snapshot", **_relayed(messages.CloseSnapshot))
async def close_snapshot(node: HttpNode, request: Request) -> object:
    """For backups: release a snapshot."""
    return await _relay(node, request, messages.CloseSnapshot)


@ROUTES.add("GET /v1/backup/table", **_relayed(messages.ReadTable))
async def table(node: HttpNode, request: Request) -> object:
    """For backups: read from a table file of a snapshot."""
    return await _relay(node, request, messages.ReadTable)


@ROUTES.add("GET /v1/backup/log", **_relayed(messages.ReadLog))
async def log(node: HttpNode, request: Request) -> object:
    """For backups: read from a node's log."""
    return await _relay(node, request, messages.ReadLog)


@ROUTES.add("POST /v1/backup/completed", query=_COMPLETED)
async def completed(node: HttpNode, query: Query) -> object:
    """For backups: record a complete one, so that its age can be monitored."""
    node.monitor.record_backup(query["at_ms"])
    return {"backup_at_ms": node.monitor.vitals().backup_at_ms}
