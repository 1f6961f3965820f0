"""Long operations over HTTP: list those of the whole cluster, and cancel one."""

from typing import TYPE_CHECKING

import msgspec

from everwrite.server.control.operations.runner import LongOperation
from everwrite.server.services.web.error_responses import not_found
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


class OperationList(msgspec.Struct):
    """The unfinished `operations`, and the nodes that have not reported theirs."""

    operations: list[LongOperation]
    missing: list[str]


class Cancellation(msgspec.Struct, forbid_unknown_fields=True):
    """The operation to cancel."""

    id: str


@ROUTES.add("GET /v1/operations", STATUS, response=OperationList)
async def show(node: HttpNode) -> object:
    """List the unfinished long operations of all regions."""
    return OperationList(*await node.inspector.operations())


@ROUTES.add("POST /v1/operations/cancel", body=Cancellation, response=LongOperation, example='{"id": "residency"}')
async def cancel(node: HttpNode, body: Cancellation) -> object:
    """Cancel an operation that has not taken an irreversible step."""
    if (operation := await node.inspector.cancel(body.id)) is None:
        raise not_found(f"no operation {body.id[:100]!r} is running: see `everwrite operations`")
    node.history.note_cancelled(operation.id)
    return operation
