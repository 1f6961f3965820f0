"""The takeover of a lost region over HTTP. `GET /v1/cluster` has the plans, and each request carries out one step."""

from typing import TYPE_CHECKING

import msgspec

from everwrite.server.control.planning.region_takeover import Step
from everwrite.server.control.region_health.plan import SERVING
from everwrite.server.requests.homes.homes import refused
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.routes.failover_routes import RegionRestore
from everwrite.server.services.web.routing import Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


class HandBack(msgspec.Struct, forbid_unknown_fields=True):
    """The region whose takeover to undo."""

    region: str


@ROUTES.add("POST /v1/regions/take-over", body=RegionRestore, example='{"region": "apac"}')
async def take_over(node: HttpNode, body: RegionRestore) -> object:
    """Carry out the next step of a lost region's takeover. Repeat it until `done` is null."""
    view = await node.inspector.view()
    if body.region not in view.lost:
        raise ApiError(409, "region_refused", f"{body.region[:100]} is not a region that is down or expelled")
    if body.region in view.unconfirmed and not body.force:
        raise ApiError(409, "region_refused", f"this region may be cut off: if {body.region} is down, add --force")
    return await _run_first(node.takeover.steps(body.region, view, force=body.force))


@ROUTES.add("POST /v1/regions/hand-back", body=HandBack, example='{"region": "apac"}')
async def hand_back(node: HttpNode, body: HandBack) -> object:
    """Undo the next step of a region's takeover. Repeat it until `done` is null."""
    if not (steps := node.takeover.undo_steps(body.region)):
        node.takeover.forget(body.region)
    elif absent := sorted(node.inspector.members().keys() - (await node.inspector.view()).usage.keys()):
        raise ApiError(409, "region_refused", f"undoing a takeover needs every node: start {', '.join(absent)}")
    elif (state := node.health.health.states().get(body.region)) not in (*SERVING, None):
        # Writes would wait at their new home until it has its backlog.
        raise refused(f"{body.region} is {state.value}, and gets its keys back once it has caught up")
    return await _run_first(steps)


async def _run_first(steps: list[Step]) -> dict[str, object]:
    for step in steps:
        if step.run:
            if isinstance(shortfall := await step.run(), str):
                return {"done": shortfall, "partly": True}
            return {"done": step.text}
    return {"done": None}
