"""Ownership over HTTP: list it, take a regional instance over, hand it back, and inspect lost writes."""

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from starlette.responses import Response

from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES
from everwrite.server.common.planning.ownership_groups import grouped
from everwrite.server.control.database_moves.messages import Discard, Order, Show, ShowLate, ShowOwners, Transfer
from everwrite.server.services.web.bodies import json_response
from everwrite.server.services.web.error_responses import bad_request
from everwrite.server.services.web.routing import STATUS, Query, Routes
from everwrite.server.services.web.specs import Parameter, choice

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()

Number = Annotated[int, msgspec.Meta(ge=0, lt=DATABASES)]
RegionName = Annotated[str, msgspec.Meta(min_length=1, max_length=100)]


class InstanceChoice(msgspec.Struct, forbid_unknown_fields=True):
    """The instance of a regional `database` that belongs to `region`."""

    database: Number
    region: RegionName
    force: bool = False
    merge: bool = False

    def transfer(self, _own_region: str, /) -> Transfer:
        """The order to hand it back."""
        return Transfer(self.database, self.region, self.region, 0, self.force, self.merge)


class SealedChoice(msgspec.Struct, forbid_unknown_fields=True):
    """A `database` with a home, or the instance of a regional one that belongs to `region`."""

    database: Number
    region: RegionName | None = None
    force: bool = False


class InstanceTakeover(InstanceChoice, kw_only=True):
    """The region `to`, by default the node's, is to serve the instance as the database `alias`."""

    alias: Annotated[int, msgspec.Meta(ge=1, lt=DATABASES)]
    to: RegionName | None = None

    def transfer(self, own_region: str, /) -> Transfer:
        """The order to take it over. Raises `ApiError`."""
        if (to := self.to or own_region) == self.region:
            raise bad_request(f"{to} cannot take over its own database: name another region")
        return Transfer(self.database, self.region, to, self.alias, self.force, self.merge)


def _cursor(text: str) -> bytes:
    try:
        return base64.b64decode(text, b"-_", validate=True)
    except ValueError:
        raise ValueError("must be the cursor of the previous page") from None


_QUERY: Final = (
    choice(
        "database",
        "The database; 0 without a region means all buckets. Default: 1.",
        [str(number) for number in range(DATABASES)],
    ),
    Parameter("region", "The region whose instance was taken over; none for a database with a home."),
    Parameter("cursor", "The cursor of the previous page.", parse=_cursor),
)
_OWNERS: Final = (
    choice("exact", "Scan all keys, instead of 10,000 for each row and node.", ["true", "false"]),
    choice("grouped", "Join the buckets that share a rule, and list them as `prefixes`.", ["true", "false"]),
)
_RUNNING: Final = {202: "Still running: repeat the request to wait for its result."}
_EXAMPLE: Final = '{"database": 1, "region": "apac"}'


async def _answer(node: HttpNode, order: Order, shown: Callable[[Any], object] = lambda result: result) -> Response:
    if (result := await node.standby.order(order)) is None:
        return json_response({"running": True}, 202)
    return json_response(shown(msgspec.json.decode(result)))


@ROUTES.add("GET /v1/databases", STATUS)
async def show(node: HttpNode) -> object:
    """List the instances of the regional databases, and the databases with writes that were set aside."""
    return await _answer(node, Show())


@ROUTES.add("GET /v1/ownership", query=_OWNERS, other_statuses=_RUNNING)
async def owners(node: HttpNode, query: Query) -> object:
    """List each database and bucket with its scope, home, policy, size, limit and unreplicated writes."""
    order = ShowOwners(query.get("exact") == "true")
    return await (_answer(node, order, grouped) if query.get("grouped") == "true" else _answer(node, order))


@ROUTES.add(
    "POST /v1/databases/take-over",
    body=InstanceTakeover,
    other_statuses=_RUNNING,
    example='{"database": 1, "region": "apac", "alias": 9}',
)
async def take_over(node: HttpNode, body: InstanceTakeover) -> object:
    """Serve a lost region's instance in another region."""
    return await _answer(node, body.transfer(node.standby.region))


@ROUTES.add("POST /v1/databases/hand-back", body=InstanceChoice, other_statuses=_RUNNING, example=_EXAMPLE)
async def hand_back(node: HttpNode, body: InstanceChoice) -> object:
    """Return an instance to its region."""
    return await _answer(node, body.transfer(node.standby.region))


@ROUTES.add("GET /v1/databases/unreplicated", query=_QUERY, other_statuses=_RUNNING)
async def unreplicated(node: HttpNode, query: Query) -> object:
    """List a page of the writes that a takeover or a sealed move has left out."""
    number, region = int(query.get("database", 1)), query.get("region", ALL_REGIONS)
    return await _answer(node, ShowLate(number, region, query.get("cursor", b"")))


@ROUTES.add("POST /v1/databases/discard", body=SealedChoice, other_statuses=_RUNNING, example=_EXAMPLE)
async def discard(node: HttpNode, body: SealedChoice) -> object:
    """Delete the unreplicated writes of an instance, a database or all buckets."""
    return await _answer(node, Discard(body.database, body.region or ALL_REGIONS, body.force))
