"""The homes of buckets over HTTP: see them, and move one."""

from __future__ import annotations

from typing import Annotated, Any, Protocol

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.conf.node_config import PREFIX_CHARACTERS_MAX
from everwrite.server.web.bodies import json_body, json_response
from everwrite.server.web.specs import describe

__all__ = ["HomesHost", "home_routes"]


class HomesHost(Protocol):
    """What a node gives of the homes."""

    def shown(self) -> list[dict[str, Any]]:
        """Every bucket that has a home, see docs/reference/http.md."""
        ...

    async def move(self, prefix: bytes, region: str, *, force: bool) -> None:
        """Move a home; see `homes.Homes.move`."""
        ...


class HomeMove(msgspec.Struct, forbid_unknown_fields=True):
    """A move; without a `region` the keys have no home afterwards."""

    prefix: Annotated[str, msgspec.Meta(min_length=1, max_length=PREFIX_CHARACTERS_MAX)]
    region: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    force: bool = False


def home_routes(host: HomesHost) -> list[Route]:
    """The routes of /v1/homes."""

    async def show(_request: Request) -> Response:
        """List the buckets that have a home region."""
        return json_response(host.shown())

    @describe(body=HomeMove)
    async def move(request: Request) -> Response:
        """Move the home region of a bucket."""
        body = await json_body(request, HomeMove, '{"prefix": "orders:", "region": "apac"}')
        await host.move(body.prefix.encode(), body.region or "", force=body.force)
        return json_response(host.shown())

    return [Route("/v1/homes", show), Route("/v1/homes", move, methods=["POST"])]
