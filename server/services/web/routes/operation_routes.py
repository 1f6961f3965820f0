"""Long operations over HTTP: list those of the whole cluster, and cancel one."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.control.operations.runner import LongOperation
from everwrite.server.services.web.bodies import json_body, json_response
from everwrite.server.services.web.specs import describe

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = ["operation_routes"]


class OperationList(msgspec.Struct):
    """The unfinished `operations`, and the nodes that have not reported theirs."""

    operations: list[LongOperation]
    missing: list[str]


class Cancellation(msgspec.Struct, forbid_unknown_fields=True):
    """The operation to cancel."""

    id: str


def operation_routes(node: HttpNode) -> list[Route]:
    """The routes of /v1/operations."""

    @describe(response=OperationList)
    async def show(_request: Request) -> Response:
        """List the unfinished long operations of all regions."""
        return json_response(msgspec.to_builtins(OperationList(*await node.inspector.operations())))

    @describe(body=Cancellation, response=LongOperation)
    async def cancel(request: Request) -> Response:
        """Cancel an operation that has not taken an irreversible step."""
        body = await json_body(request, Cancellation, '{"id": "residency"}')
        if (operation := await node.inspector.cancel(body.id)) is None:
            raise HTTPException(404, f"no operation {body.id[:100]!r} is running: see `everwrite operations`")
        node.history.note_cancelled(operation.id)
        return json_response(msgspec.to_builtins(operation))

    return [Route("/v1/operations", show), Route("/v1/operations/cancel", cancel, methods=["POST"])]
