"""The ring over HTTP: look at it, ask what a change would move, and make it."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from starlette.requests import Request

from everwrite.errors import translating
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.placement.view import (
    ChangeBody,
    PinBody,
    change_in,
    pins_in,
    placement_shown,
    plan_shown,
    ring_shown,
)
from everwrite.server.control.rings.ring_changes import APPLY_SECONDS_MAX, carry_out, with_layout
from everwrite.server.services.web.bodies import small_body
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


def _described(node: HttpNode, ring: Ring) -> dict[str, Any]:
    shown = ring_shown(ring, *node.ring.states(), node.ring.leadership())
    for each in shown["nodes"]:
        each["address"] = node.ring.announced_address(each["name"]) or each["address"]
    return {**shown, "placement": placement_shown(node.ring.placement), "fills": node.ring.fills()}


@ROUTES.add("GET /v1/ring", STATUS)
async def show(node: HttpNode) -> object:
    """Get the ring of this region."""
    return _described(node, _ring_of(node))


@ROUTES.add("POST /v1/ring/plan", body=ChangeBody)
async def plan(node: HttpNode, request: Request) -> object:
    """Preview what a ring change would move, and which commands it would break."""
    change, ring = await _parsed(request, change_in), _ring_of(node)
    try:
        shown = plan_shown(ring, with_layout(node.ring, change), node.ring.partition_bytes())
    except ValueError as error:
        raise ApiError(409, "ring_refused", str(error)) from None
    return {**shown, "multi_key_traffic": await node.multi_key_traffic() if shown["separates_keys"] else None}


@ROUTES.add("POST /v1/ring/apply", body=ChangeBody)
async def apply(node: HttpNode, request: Request) -> object:
    """Change the ring; answers once the nodes have agreed."""
    change, ring = await _parsed(request, change_in), _ring_of(node)
    wanted = await carry_out(node.ring, change)
    if wanted.error is not None:
        raise ApiError(409, "ring_refused", wanted.error)
    if wanted.ring is None:
        message = (
            f"no majority of {', '.join(ring.voters())} has agreed within {APPLY_SECONDS_MAX:g} s; the change may "
            "still be committed: try again, unless /v1/ring shows it as finished"
        )
        raise ApiError(504, "ring_undecided", message, outcome="unknown")
    return _described(node, wanted.ring)


@ROUTES.add("POST /v1/ring/pin", body=PinBody)
async def add_pins(node: HttpNode, request: Request) -> object:
    """Keep databases or buckets on one replica set from now on."""
    pins = await _parsed(request, pins_in)
    try:
        waits_for = await node.pin(pins)
    except ValueError as error:
        raise ApiError(409, "ring_refused", f"nothing was pinned: {error}") from None
    return {"placement": placement_shown(node.ring.placement), "waits_for": waits_for}


async def _parsed[T](request: Request, parse: Callable[[bytes], T]) -> T:
    with translating(ValueError, bad_request):
        return parse(await small_body(request))


def _ring_of(node: HttpNode) -> Ring:
    if (ring := node.ring.ring) is None:
        raise ApiError(503, "no_ring", "this node has no ring yet: it waits for a node of its region to send one")
    return ring
