"""Regions that are declared failed and restored by hand, over HTTP; and what had not left those that have ended."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Protocol, TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.failover.plan import Action
from everwrite.server.web.bodies import error_response, json_response, small_body

__all__ = ["FailingHost", "failing_routes"]

Body = TypeVar("Body")


class MissedHost(Protocol):
    """What a node knows of what had not left regions."""

    def shown(self) -> list[dict[str, Any]]:
        """See docs/protocols/http.md."""
        ...


class FailingHost(Protocol):
    """What a node does about regions by hand; see `manual_failover.Failing`."""

    @property
    def missed(self) -> MissedHost: ...

    def fail(self, region: str, *, by: str, reason: str, force: bool) -> str | None:
        """Declare a region failed; why that isn't done, or None."""
        ...

    async def restore(self, region: str, *, force: bool) -> None:
        """Take back that a region is drained, or declared failed."""
        ...

    def plan(self, action: Action, region: str, to: str | None) -> dict[str, Any]:
        """What something would do, and what would prevent it."""
        ...


class _Restored(msgspec.Struct, forbid_unknown_fields=True):
    region: str
    force: bool = False


class _Failed(_Restored):
    by: Annotated[str, msgspec.Meta(min_length=1, max_length=100)] = "somebody"
    reason: Annotated[str, msgspec.Meta(max_length=1000)] = ""


class _Planned(msgspec.Struct, forbid_unknown_fields=True):
    action: Action
    region: str
    to: Annotated[str, msgspec.Meta(min_length=1)] | None = None


def failing_routes(host: FailingHost, shown: Callable[[], list[dict[str, Any]]]) -> list[Route]:
    """The routes of /v1/regions that are about failures; `shown` gives what /v1/regions shows."""

    async def fail(request: Request) -> Response:
        body = await _read(request, _Failed, '{"region": "apac", "reason": "no power"}')
        refusal = host.fail(body.region, by=body.by, reason=body.reason, force=body.force)
        if refusal is not None:
            return error_response(409, "region_refused", refusal)
        return json_response(shown())

    async def restore(request: Request) -> Response:
        body = await _read(request, _Restored, '{"region": "apac"}')
        await host.restore(body.region, force=body.force)
        return json_response(shown())

    async def plan(request: Request) -> Response:
        body = await _read(request, _Planned, '{"action": "drain", "region": "apac", "to": "eu-west"}')
        if (body.action is Action.DRAIN) != (body.to is not None):
            raise HTTPException(400, "to says where a region is drained to: drain needs it, and nothing else has it")
        return json_response(host.plan(body.action, body.region, body.to))

    async def missed(_request: Request) -> Response:
        return json_response(host.missed.shown())

    return [
        Route("/v1/regions/fail", fail, methods=["POST"]),
        Route("/v1/regions/restore", restore, methods=["POST"]),
        Route("/v1/regions/plan", plan, methods=["POST"]),
        Route("/v1/regions/missed", missed),
    ]


async def _read(request: Request, kind: type[Body], example: str) -> Body:
    try:
        return msgspec.json.decode(await small_body(request) or b"{}", type=kind)
    except msgspec.DecodeError as error:
        raise HTTPException(400, f"the body must be like {example}: {error}") from None
