"""The whole cluster from one node: its status, history and workload, and one key in every region."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

from starlette.requests import Request

from everwrite.crdt.database_keys import database_prefix
from everwrite.server.services.inspection.history.timeline import DAY_MS
from everwrite.server.services.inspection.key_report import readable
from everwrite.server.services.inspection.key_rules import key_rules
from everwrite.server.services.web.error_responses import bad_request, not_found
from everwrite.server.services.web.routing import AUTHORIZE_KEY, STATUS, USER_KEY, Query, Routes
from everwrite.server.services.web.specs import DATABASE, Parameter, duration, moment, parse_key
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode
    from everwrite.server.services.web.routes.lab_routes import LabHost

ROUTES = Routes()

# The key is not a path segment, because browsers remove the segments . and ..
_KEY_QUERY: Final = (
    Parameter("key", "The key.", parse=lambda text: parse_key(quote(text, encoding="latin-1").encode()), required=True),
    Parameter("region", "Ask only this region."),
    DATABASE,
    Parameter("cursor", "Get only this page of the value, from `region`.", parse=lambda text: text.encode("latin-1")),
    Parameter("node", "The node that has issued the cursor."),
)
_HISTORY_QUERY: Final = (
    duration("range", "How far to look back; by default a day.", "s", DAY_MS // 1000),
    moment("until_ms", "The end of the range, in Unix ms; by default now."),
    Parameter("region", "Give a series for each node of this region, instead of one for each region."),
)


def _sees_clients(node: HttpNode, request: Request) -> bool:
    return node.access.policy.check(request.scope[USER_KEY], [b"SLOWLOG", b"GET"], None) is None


@ROUTES.add("GET /v1/cluster", STATUS)
async def status(node: HttpNode) -> object:
    """Get the status of all regions, nodes and links."""
    return await node.inspector.status()


@ROUTES.add("GET /v1/cluster/history", STATUS, query=_HISTORY_QUERY)
async def history(node: HttpNode, query: Query) -> object:
    """Get the figures and events of the last day."""
    span_ms, region = 1000 * query.get("range", DAY_MS // 1000), query.get("region")
    found = await node.history.chart(span_ms, query.get("until_ms"), region)
    if region is not None and not found["series"] and region not in node.health.health.regions():
        raise not_found(f"there is no region {region[:100]!r}")
    return found


@ROUTES.add("GET /v1/cluster/key", STATUS, query=_KEY_QUERY)
async def key_by_region(node: HttpNode, request: Request, query: Query) -> object:
    """Get a key's value in each region, and why it won."""
    key, only, number = query["key"], query.get("region"), int(query.get("database", 0))
    policy, user, rules = node.access.policy, request.scope[USER_KEY], node.planner.rules()
    selected = node.frontend.key_map.ids[number]
    request.scope[AUTHORIZE_KEY](user, (b"EW.WHY", key), database=selected)
    if "cursor" in query and only is None:
        raise bad_request("a cursor needs the region that has issued it")
    previews = readable(key, lambda command: policy.check(user, command, selected) is None)
    own = rules.of_key(number, key, node.planner.region)
    # A takeover gives a number another meaning in one region, and the user's rights are for its meaning here.
    alike = [] if own.database != number else rules.instances(number, own.prefix)
    ranges = {each.instance: each for each in alike}
    regions = await node.inspector.key(
        lambda at: database_prefix(ranges.get(at, own).stored_id) + key,
        previews, only, query.get("cursor"), query.get("node", ""),
    )  # fmt: skip
    if not regions:
        raise not_found(f"there is no region {str(only)[:100]!r}")
    if node.lab is not None and only is None:
        regions = [
            await _across_cut(node.lab, request, key, number, each) if each["error"] else each for each in regions
        ]
    for each in regions:
        keys = ranges.get(each["region"], own)
        each.update(instance=keys.instance if keys.is_regional else None, stores=each["region"] in keys.stored_in)
    lines = key_rules(rules, number, key, node.planner.region, node.orders.rule_of(number, key))
    return {"key": shown_bytes(key, whole=True), "database": number, "rules": lines, "regions": regions}


def _visible(node: HttpNode, request: Request) -> Callable[[bytes, int], bool]:
    user = request.scope[USER_KEY]
    return lambda key, database: node.access.policy.check(user, [b"TYPE", key], database) is None


@ROUTES.add("GET /v1/cluster/slow-log", "SLOWLOG GET")
async def slow_log(node: HttpNode) -> object:
    """List the newest slow commands of all nodes."""
    return await node.workload.slow_log()


@ROUTES.add("GET /v1/cluster/stalls", "LATENCY LATEST")
async def stalls(node: HttpNode) -> object:
    """List the newest stalls of all nodes, with their causes."""
    return await node.workload.stalls()


@ROUTES.add("GET /v1/cluster/hot-keys", "SCAN 0")
async def hot_keys(node: HttpNode, request: Request) -> object:
    """List the most used keys of the last minute."""
    return await node.workload.hot_keys(_visible(node, request), with_clients=_sees_clients(node, request))


@ROUTES.add("GET /v1/cluster/big-keys", "SCAN 0")
async def big_keys(node: HttpNode, request: Request) -> object:
    """List the largest keys that the last scan of this region has found."""
    return await node.workload.big_keys(_visible(node, request), start=False)


@ROUTES.add("POST /v1/cluster/big-keys")
async def scan_big_keys(node: HttpNode) -> object:
    """Start a scan of this region for its largest keys."""
    return await node.workload.big_keys(lambda *_: False, start=True)


async def _across_cut(
    lab: LabHost, request: Request, key: bytes, number: int, failed: dict[str, Any]
) -> dict[str, Any]:
    """Ask an isolated region of a lab on its HTTP port, as the same user, so that divergence stays visible."""
    target = "/v1/cluster/key?" + urlencode({"key": key, "database": number, "region": failed["region"]})
    answer = await lab.get(failed["region"], target, request.headers.get("authorization"))
    return failed if answer is None else dict(answer["regions"][0])
