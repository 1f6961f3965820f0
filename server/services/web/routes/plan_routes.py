"""Plans over HTTP: what a request to another route would do to the data."""

from typing import TYPE_CHECKING

import msgspec

from everwrite.server.common.planning.changes import Change
from everwrite.server.common.planning.plans import ChangePlan
from everwrite.server.common.settings.effective_rules import ClusterState, Home
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.server.services.web.routes.config_routes import ConfigChange
from everwrite.server.services.web.routes.database_routes import InstanceChoice, InstanceTakeover
from everwrite.server.services.web.routes.failover_routes import RegionRestore
from everwrite.server.services.web.routes.home_routes import HomeMove
from everwrite.server.services.web.routes.region_routes import Drain, Expulsion
from everwrite.server.services.web.routing import Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


class PlanRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of one request that changes the rules. Only `config` and `homes` can be combined."""

    config: ConfigChange | None = None
    homes: list[HomeMove] = []
    take_over: InstanceTakeover | None = None
    hand_back: InstanceChoice | None = None
    drain: Drain | None = None
    restore: RegionRestore | None = None
    expel: Expulsion | None = None

    def __post_init__(self) -> None:
        parts = self.config or self.homes, self.take_over, self.hand_back, self.drain, self.restore, self.expel
        if sum(map(bool, parts)) != 1:
            raise ValueError("give one change")


@ROUTES.add(
    "POST /v1/plan",
    body=PlanRequest,
    response=ChangePlan,
    example='{"config": {"changes": {"buckets.eu:.regions": "eu-west"}}}',
)
async def plan(node: HttpNode, body: PlanRequest) -> object:
    """Preview what a change does to the data, and why it would be refused."""
    return await node.planner.plan(_change_of(body, node))


def _change_of(body: PlanRequest, node: HttpNode) -> Change:
    state = node.planner.state()
    if choice := body.take_over or body.hand_back:
        node.standby.check(order := choice.transfer(node.standby.region))
        return Change(
            instance=order.applied_to(instance_in(state.settings, order.number, order.region)), force=order.force
        )
    if body.drain:
        return Change(drains={body.drain.region: body.drain.to})
    if body.restore:
        return Change(drains={body.restore.region: None})
    if body.expel:
        return Change(expel=_known(body.expel.region, state), force=body.expel.force)
    change, version = Change(force=all(each.force for each in body.homes)), node.configuration.document.version
    if body.config:
        if body.config.expect not in (None, version):
            raise ApiError(
                409, "other_version", f"version {version} is current, not {body.config.expect}", version=version
            )
        change = node.configuration.change_of(body.config.wish())
    homes = {each.stored_prefix: _home_of(each, state) for each in body.homes}
    return change._replace(homes=homes, seal=next((each.seal for each in body.homes), None))


def _home_of(move: HomeMove, state: ClusterState) -> Home:
    return (state.homes or {}).get(move.stored_prefix, Home("")).moved(move.region or "", move.automatic)


def _known(region: str, state: ClusterState) -> str:
    if region not in (*state.regions, *state.expelled):
        raise bad_request(f"there is no region {region[:100]}: the regions are {', '.join(state.regions)}")
    return region
