"""The ring over HTTP: look at it, ask what a change would move, and make it."""

from __future__ import annotations

from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.common.placement.plan import Change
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
from everwrite.server.control.rings.ring_changes import APPLY_SECONDS_MAX, Pin, Traffic, carry_out, with_layout
from everwrite.server.control.rings.ring_host import LocalRing
from everwrite.server.services.web.bodies import error_response, json_response, small_body
from everwrite.server.services.web.specs import describe

__all__ = ["ring_routes"]


def ring_routes(host: LocalRing, traffic: Traffic, pin: Pin) -> list[Route]:
    """The routes below /v1/ring."""
    handlers = _Handlers(host, traffic, pin)
    return [
        Route("/v1/ring", handlers.show),
        Route("/v1/ring/plan", handlers.plan, methods=["POST"]),
        Route("/v1/ring/apply", handlers.apply, methods=["POST"]),
        Route("/v1/ring/pin", handlers.pin, methods=["POST"]),
    ]


class _Handlers:
    def __init__(self, host: LocalRing, traffic: Traffic, pin: Pin) -> None:
        self._host, self._traffic, self._pin = host, traffic, pin

    def _shown(self, ring: Ring) -> dict[str, Any]:
        shown = ring_shown(ring, *self._host.states(), self._host.leadership())
        for node in shown["nodes"]:
            node["address"] = self._host.announced_address(node["name"]) or node["address"]
        return {**shown, "placement": placement_shown(self._host.placement), "fills": self._host.fills()}

    async def show(self, _request: Request) -> Response:
        """Get the ring of this region."""
        ring = self._host.ring
        return _no_ring() if ring is None else json_response(self._shown(ring))

    @describe(body=ChangeBody)
    async def plan(self, request: Request) -> Response:
        """Preview what a ring change would move, and which commands it would break."""
        change, ring = await _change(request), self._host.ring
        if ring is None:
            return _no_ring()
        try:
            shown = plan_shown(ring, with_layout(self._host, change), self._host.partition_bytes())
        except ValueError as error:
            return error_response(409, "ring_refused", str(error))
        traffic = await self._traffic() if shown["separates_keys"] else None
        return json_response({**shown, "multi_key_traffic": traffic})

    @describe(body=ChangeBody)
    async def apply(self, request: Request) -> Response:
        """Change the ring; answers once the nodes have agreed."""
        change, ring = await _change(request), self._host.ring
        if ring is None:
            return _no_ring()
        wanted = await carry_out(self._host, change)
        if wanted.error is not None:
            return error_response(409, "ring_refused", wanted.error)
        if wanted.ring is None:
            message = (
                f"no majority of {', '.join(ring.voters())} has agreed within {APPLY_SECONDS_MAX:g} s; the change may "
                "still be committed: try again, unless /v1/ring shows it as finished"
            )
            return error_response(504, "ring_undecided", message, outcome="unknown")
        return json_response(self._shown(wanted.ring))

    @describe(body=PinBody)
    async def pin(self, request: Request) -> Response:
        """Keep databases or buckets on one replica set from now on."""
        try:
            pins = pins_in(await small_body(request))
        except ValueError as error:
            raise HTTPException(400, str(error)) from None
        try:
            waits_for = await self._pin(pins)
        except ValueError as error:
            return error_response(409, "ring_refused", f"nothing was pinned: {error}")
        return json_response({"placement": placement_shown(self._host.placement), "waits_for": waits_for})


async def _change(request: Request) -> Change:
    try:
        return change_in(await small_body(request))
    except ValueError as error:
        raise HTTPException(400, str(error)) from None


def _no_ring() -> Response:
    return error_response(503, "no_ring", "this node has no ring yet: it waits for a node of its region to send one")
