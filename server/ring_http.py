"""The ring over HTTP: look at it, ask what a change would move, and make it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final, Protocol

import trio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server import ring_driver
from everwrite.server.http_json import error_response, json_response, small_body
from everwrite.server.ring import Ring
from everwrite.server.ring_plan import Change
from everwrite.server.ring_view import State, change_in, plan_shown, ring_shown

__all__ = ["APPLY_SECONDS_MAX", "RingHost", "carry_out", "ring_routes"]

# How long the nodes may take to agree on a change.
APPLY_SECONDS_MAX: Final = 10.0
POLL_SECONDS: Final = 0.01


class RingHost(Protocol):
    """What a node gives of its ring."""

    @property
    def ring(self) -> Ring | None:
        """The ring that the node goes by."""
        ...

    def states(self) -> tuple[Mapping[str, State], Collection[str]]:
        """What each node of the region has said of itself, and which are alive."""
        ...

    def fills(self) -> list[dict[str, Any]]:
        """What this node is filling, and what for it waits: see `Filling.fills`."""
        ...

    def partition_bytes(self) -> int | None:
        """About what one partition takes on disk; None: this node holds none."""
        ...

    def change(self, change: Change) -> ring_driver.Request:
        """Have a change made."""
        ...

    def forget(self, request: ring_driver.Request) -> None:
        """Nobody waits for a change any more."""
        ...


async def carry_out(host: RingHost, change: Change) -> ring_driver.Request:
    """Ask for a change, and wait until it is agreed on or refused, APPLY_SECONDS_MAX at most."""
    wanted = host.change(change)
    try:
        with trio.move_on_after(APPLY_SECONDS_MAX):
            # It is done in the middle of what the node does with messages, where nothing waits for it.
            while not wanted.done:  # noqa: ASYNC110
                await trio.sleep(POLL_SECONDS)
    finally:
        host.forget(wanted)
    return wanted


def ring_routes(host: RingHost) -> list[Route]:
    """The routes below /v1/ring."""
    handlers = _Handlers(host)
    return [
        Route("/v1/ring", handlers.show),
        Route("/v1/ring/plan", handlers.plan, methods=["POST"]),
        Route("/v1/ring/apply", handlers.apply, methods=["POST"]),
    ]


class _Handlers:
    def __init__(self, host: RingHost) -> None:
        self._host = host

    def _shown(self, ring: Ring) -> dict[str, Any]:
        return {**ring_shown(ring, *self._host.states()), "fills": self._host.fills()}

    async def show(self, _request: Request) -> Response:
        ring = self._host.ring
        return _no_ring() if ring is None else json_response(self._shown(ring))

    async def plan(self, request: Request) -> Response:
        change, ring = await _change(request), self._host.ring
        if ring is None:
            return _no_ring()
        try:
            return json_response(plan_shown(ring, change, self._host.partition_bytes()))
        except ValueError as error:
            return error_response(409, "ring_refused", str(error))

    async def apply(self, request: Request) -> Response:
        change, ring = await _change(request), self._host.ring
        if ring is None:
            return _no_ring()
        wanted = await carry_out(self._host, change)
        if wanted.error is not None:
            return error_response(409, "ring_refused", wanted.error)
        if wanted.ring is None:
            message = (
                f"no majority of {', '.join(ring.voters())} has agreed within {APPLY_SECONDS_MAX:g} s; the change may "
                "be made all the same: look at /v1/ring, and try again"
            )
            return error_response(504, "ring_undecided", message, outcome="unknown")
        return json_response(self._shown(wanted.ring))


async def _change(request: Request) -> Change:
    try:
        return change_in(await small_body(request))
    except ValueError as error:
        raise HTTPException(400, str(error)) from None


def _no_ring() -> Response:
    return error_response(503, "no_ring", "this node has no ring yet: it waits for a node of its region to tell it one")
