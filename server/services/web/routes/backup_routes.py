"""The routes that `everwrite backup` reads a region through. Except for the layout, replies are in msgpack."""

from typing import TYPE_CHECKING, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from everwrite.errors import translating
from everwrite.server.commands.auth.rules import READ
from everwrite.server.services.backup import messages
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.server.services.web.routing import Query, Routes, caller_of
from everwrite.server.services.web.specs import Parameter, moment

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


MSGPACK: Final = "application/msgpack"
NEEDED: Final = frozenset({b"dump", b"acl|getuser"})
_COMPLETED: Final = (moment("at_ms", "The time of the backup's state, in Unix ms.", required=True),)


def _add_relay(route: str, kind: type[messages.Request], summary: str) -> None:
    """Declare a route that passes its query, as a request of this `kind`, to the node that the query names."""

    async def handler(node: HttpNode, request: Request) -> object:
        return await _relay(node, request, kind)

    handler.__doc__ = f"For backups: {summary}."
    query = [Parameter(name, "Set by `everwrite backup`.") for name in ("node", *kind.__struct_fields__)]
    ROUTES.add(route, query=query, response=bytes, media_type=MSGPACK)(handler)


async def _relay(node: HttpNode, request: Request, kind: type[messages.Request]) -> Response:
    # The files hold every key and the password hashes, so the admin right alone is not enough.
    name, client = caller_of(request)
    user = node.access.directory.users.get(name)
    if user is None or not any(
        each.all_databases
        and each.allowed() >= NEEDED
        and any(pattern == b"*" and mask & READ for pattern, mask in each.keys)
        for each in user.selectors
    ):
        node.access.audit.denied(name, client, "http", "command", b"backup")
        raise ApiError(403, "forbidden", "a backup needs the ACL rules +ew.admin +dump +acl|getuser %R~* alldbs")
    query = dict(request.query_params)
    with translating(msgspec.ValidationError, bad_request, "the query is invalid: "):
        wanted = msgspec.convert(query, kind, strict=False)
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


_add_relay(
    "GET /v1/backup/position",
    messages.Synchronize,
    "wait until a node has all writes made so far, and get its log position",
)
_add_relay("POST /v1/backup/snapshot", messages.OpenSnapshot, "keep a node's table files readable")
_add_relay("DELETE /v1/backup/snapshot", messages.CloseSnapshot, "release a snapshot")
_add_relay("GET /v1/backup/table", messages.ReadTable, "read from a table file of a snapshot")
_add_relay("GET /v1/backup/log", messages.ReadLog, "read from a node's log")


@ROUTES.add("POST /v1/backup/completed", query=_COMPLETED)
async def completed(node: HttpNode, query: Query) -> object:
    """For backups: record a complete one, so that its age can be monitored."""
    node.monitor.record_backup(query["at_ms"])
    return {"backup_at_ms": node.monitor.vitals().backup_at_ms}
