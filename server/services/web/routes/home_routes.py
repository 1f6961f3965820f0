"""The homes of buckets over HTTP: see them, and move one."""

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.server.common.settings.node_config import PREFIX_CHARACTERS_MAX
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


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


@ROUTES.add("GET /v1/homes", STATUS)
async def show(node: HttpNode) -> object:
    """List the buckets and databases that have a home region."""
    return node.homes.shown()


@ROUTES.add("POST /v1/homes", body=HomeMove, example='{"prefix": "orders:", "region": "apac"}')
async def move(node: HttpNode, body: HomeMove) -> object:
    """Move the home region of a bucket or database."""
    region = body.region or ""
    await node.mover.move(body.stored_prefix, region, force=body.force, automatic=body.automatic, seal=body.seal)
    return node.homes.shown()


@ROUTES.add("GET /v1/homes/ordered", STATUS)
async def show_ordered(node: HttpNode) -> object:
    """List the homes of ordered commands."""
    return node.orders.shown()


@ROUTES.add("POST /v1/homes/ordered", body=OrderMove, example='{"database": 0, "region": "apac"}')
async def move_ordered(node: HttpNode, body: OrderMove) -> object:
    """Move the home of ordered commands."""
    automatic = None if body.failover is None else body.failover == "automatic"
    await node.orders.move(body.database, body.region or "", force=body.force, automatic=automatic)
    return node.orders.shown()
