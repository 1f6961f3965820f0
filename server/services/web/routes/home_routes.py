"""The homes of buckets over HTTP: see them, and move one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.server.common.settings.node_config import PREFIX_CHARACTERS_MAX
from everwrite.server.services.web.routing import Routes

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


def home_routes(routes: Routes, host: Homes, mover: Mover, orders: OrderSteward) -> None:
    """Add the routes of /v1/homes."""

    @routes.add("GET /v1/homes")
    async def show() -> object:
        """List the buckets and databases that have a home region."""
        return host.shown()

    @routes.add("POST /v1/homes", body=HomeMove, example='{"prefix": "orders:", "region": "apac"}')
    async def move(body: HomeMove) -> object:
        """Move the home region of a bucket or database."""
        region = body.region or ""
        await mover.move(body.stored_prefix, region, force=body.force, automatic=body.automatic, seal=body.seal)
        return host.shown()

    @routes.add("GET /v1/homes/ordered")
    async def show_ordered() -> object:
        """List the homes of ordered commands."""
        return orders.shown()

    @routes.add("POST /v1/homes/ordered", body=OrderMove, example='{"database": 0, "region": "apac"}')
    async def move_ordered(body: OrderMove) -> object:
        """Move the home of ordered commands."""
        automatic = None if body.failover is None else body.failover == "automatic"
        await orders.move(body.database, body.region or "", force=body.force, automatic=automatic)
        return orders.shown()
