"""The controls of `everwrite lab` over HTTP, for the dashboard. A node outside a lab has none."""

from typing import TYPE_CHECKING, Any, Literal, Protocol

import msgspec
from starlette.requests import Request

from everwrite.errors import EverwriteError
from everwrite.server.services.web.bodies import json_body
from everwrite.server.services.web.error_responses import ApiError, not_found
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = ["ROUTES", "LabHost"]

ROUTES = Routes()


class LabHost(Protocol):
    """The lab that started a node; see `labs.node_link.LabLink`."""

    async def run(self, command: str, arguments: list[str]) -> dict[str, Any]: ...
    async def get(self, region: str, target: str, authorization: str | None) -> Any: ...


class LabCommand(msgspec.Struct, forbid_unknown_fields=True):
    """A command of the lab, with regions or nodes as its arguments; `load` takes `start` or `stop`."""

    command: Literal["cut", "heal", "kill", "start", "recover", "load"]
    arguments: list[str] = []


@ROUTES.add("GET /v1/lab", STATUS)
async def show(node: HttpNode) -> object:
    """Get the lab's nodes, cut links and demo load, or `{"active": false}` outside a lab."""
    lab = node.lab
    return {"active": False} if lab is None else await _run(lab, "overview", [])


@ROUTES.add("POST /v1/lab", body=LabCommand)
async def control(node: HttpNode, request: Request) -> object:
    """In a lab, cut or heal links, kill or start nodes, or switch the demo load."""
    lab = node.lab
    if lab is None:
        raise not_found("this node was not started by `everwrite lab`")
    body = await json_body(request, LabCommand, '{"command": "cut", "arguments": ["us-east", "apac"]}')
    return await _run(lab, body.command, body.arguments)


async def _run(lab: LabHost, command: str, arguments: list[str]) -> object:
    try:
        return {"active": True, **await lab.run(command, arguments)}
    except EverwriteError as error:
        raise ApiError(409, "lab_refused", str(error)) from None
