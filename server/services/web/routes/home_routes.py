"""The homes of buckets over HTTP: see them, and move one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.server.common.settings.node_config import PREFIX_CHARACTERS_MAX
from everwrite.server.services.web.bodies import json_body, json_response
from everwrite.server.services.web.specs import describe

if TYPE_CHECKING:
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.mover import Mover
    from everwrite.server.requests.homes.order_steward import OrderSteward

__all__ = ["home_routes"]


class HomeMove(msgspec.Struct, forbid_unknown_fields=True):
    """A move of a `prefix` or a `database`; without a `region` the keys have no home afterwards."""

    prefix: Annotated[str, msgspec.Meta(min_length=1, max_length=PREFIX_CHARACTERS_MAX)] | None = None
    database: Annotated[int, msgspec.Meta(ge=1, lt=DATABASES)] | None = None
    region: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    force: bool = False
    failover: Literal["manual", "automatic"] | None = None
    seal: bool | None = None

    def __post_init__(self) -> None:
        if (self.prefix is None) == (self.database is None):
            raise ValueError("give either `prefix` or `database`")

    @property
    def automatic(self) -> bool | None:
        """As in `Home.moved`."""
        return None if self.failover is None else self.failover == "automatic"

    @property
    def stored_prefix(self) -> bytes:
        """The prefix of the stored keys that move."""
        return database_prefix(self.database or 0) + (self.prefix or "").encode()


class OrderMove(msgspec.Struct, forbid_unknown_fields=True):
    """Pins the home of the ordered commands of a `database`, or of all; without a `region` it follows the use again."""

    database: Annotated[int, msgspec.Meta(ge=0, lt=DATABASES)] | None = None
    region: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    force: bool = False
    failover: Literal["manual", "automatic"] | None = None


def home_routes(host: Homes, mover: Mover, orders: OrderSteward) -> list[Route]:
    """The routes of /v1/homes."""

    async def show(_request: Request) -> Response:
        """List the buckets and databases that have a home region."""
        return json_response(host.shown())

    @describe(body=HomeMove)
    async def move(request: Request) -> Response:
        """Move the home region of a bucket or database."""
        body = await json_body(request, HomeMove, '{"prefix": "orders:", "region": "apac"}')
        region = body.region or ""
        await mover.move(body.stored_prefix, region, force=body.force, automatic=body.automatic, seal=body.seal)
        return json_response(host.shown())

    async def show_ordered(_request: Request) -> Response:
        """List the homes of ordered commands."""
        return json_response(orders.shown())

    @describe(body=OrderMove)
    async def move_ordered(request: Request) -> Response:
        """Move the home of ordered commands."""
        body = await json_body(request, OrderMove, '{"database": 0, "region": "apac"}')
        automatic = None if body.failover is None else body.failover == "automatic"
        await orders.move(body.database, body.region or "", force=body.force, automatic=automatic)
        return json_response(orders.shown())

    return [
        Route("/v1/homes", show),
        Route("/v1/homes", move, methods=["POST"]),
        Route("/v1/homes/ordered", show_ordered),
        Route("/v1/homes/ordered", move_ordered, methods=["POST"]),
    ]
