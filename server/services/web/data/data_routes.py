"""The data routes of the ASGI application: every operation, key scans, and `why`."""

import base64
import binascii
import re
from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from everwrite.server.commands.types.form_table import BY_NAME
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.callers import CALLER, INSPECTION
from everwrite.server.common.util.fair_shares import ByteBudget
from everwrite.server.services.inspection.key_rules import key_rules
from everwrite.server.services.web.bodies import response_of
from everwrite.server.services.web.data.execution import OPERATIONS, TOKEN_HEADER, Execution, decoded
from everwrite.server.services.web.data.operations import Operation, json_reply
from everwrite.server.services.web.data.shapes import Page
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.server.services.web.routing import AUTHORIZE_KEY, USER_KEY, DeclaredRoute, Query, Routes
from everwrite.server.services.web.specs import (
    CONSISTENCY,
    DATABASE,
    LIMIT,
    LIMIT_DEFAULT,
    UNPARSED,
    Binary,
    Parameter,
    binary,
    choice,
    parse_key,
)
from everwrite.server.services.web.transport.exchange import GONE_KEY
from everwrite.server.services.web.transport.text import Reply
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

__all__ = ["ROUTES", "VALUE_BYTES_MAX"]

ROUTES = Routes()

VALUE_BYTES_MAX: Final = 64 << 20
JSON_BYTES_MAX: Final = 16 << 20


def _last_key(cursor: str) -> bytes:
    with suppress(binascii.Error):
        if re.fullmatch("k[A-Za-z0-9_-]*", cursor):
            return base64.urlsafe_b64decode(cursor[1:] + "==")
    raise ValueError("must be the cursor of the previous page")


_SCAN_QUERY: Final = (
    Parameter("prefix", "Only keys that begin with this.", parse=lambda text: text.encode("latin-1")),
    choice("type", "Only keys of this type.", tuple(name.decode() for name in BY_NAME)),
    Parameter(
        "cursor", "The cursor of the previous page. It is valid at any node, and never expires.", parse=_last_key
    ),
    LIMIT,
    CONSISTENCY,
    DATABASE,
)


@ROUTES.add("GET /v1/keys", "SCAN 0", query=_SCAN_QUERY, response=Page[Binary])
async def scan(node: HttpNode, request: Request, query: Query) -> Response:
    """List keys in byte order."""
    prefix, level = query.get("prefix", b""), query.get("consistency")
    database = node.frontend.key_map.ids[int(query.get("database", 0))]
    request.scope[AUTHORIZE_KEY](request.scope[USER_KEY], (b"SCAN", b"0"), database=database)
    if "x-everwrite-dashboard" in request.headers:
        CALLER.set(INSPECTION)
    if level is not None and level.of_regions:
        raise bad_request("a scan reads one region: its consistency is ONE, LOCAL_QUORUM or ALL")
    keys, last = await node.key_pages.page(
        prefix,
        query.get("cursor"),
        query.get("limit", LIMIT_DEFAULT),
        query.get("type", ""),
        level or node.coordination.level_of([prefix]),
        database,
        request.scope.get(GONE_KEY, bool),
    )
    cursor = None if last is None else "k" + base64.urlsafe_b64encode(last).decode().rstrip("=")
    return response_of(json_reply(Page([binary(key) for key in keys], cursor)))


def _route_of(operation: Operation) -> DeclaredRoute:
    async def endpoint(request: Request) -> Response:
        node, scope, kind = request.app.state.node, request.scope, operation.spec.body
        headers = dict(scope["headers"])
        if TOKEN_HEADER in headers:
            headers[TOKEN_HEADER] = b",".join(value for name, value in scope["headers"] if name == TOKEN_HEADER)
        bytes_max = VALUE_BYTES_MAX if kind in UNPARSED else JSON_BYTES_MAX
        body = b"" if kind is None else await _read_body(node.http_buffers, request, bytes_max)
        user, authorize = scope[USER_KEY], scope[AUTHORIZE_KEY]
        execution = Execution(node, operation)
        step = execution.begin(scope["raw_path"].split(b"/"), scope["query_string"], headers, body, user, authorize)
        while not isinstance(step, Reply):
            result = await node.intake.execute(
                step,
                execution.level,
                execution.positions,
                within_ms=execution.within_ms,
                cached=execution.cached,
            )
            step = execution.resume_session(result)
        return response_of(step)

    route = f"{operation.method} {operation.path.replace('}', ':segment}')}"
    return DeclaredRoute(route, b" ".join(operation.right).decode(), operation.spec, endpoint, operation.handler)


ROUTES += map(_route_of, OPERATIONS)


@ROUTES.add("GET /v1/keys/{key:segment}/why", "EW.WHY {}", query=(DATABASE,))
async def why(node: HttpNode, request: Request, query: Query) -> object:
    """Explain why a key holds its value."""
    name, key_map = parse_key(request.path_params["key"].encode("latin-1")), node.frontend.key_map
    number = int(query.get("database", 0))
    request.scope[AUTHORIZE_KEY](request.scope[USER_KEY], (b"EW.WHY", name), database=key_map.ids[number])
    key = key_map.stored(key_map.ids[number], name)
    result = await node.intake.execute([b"EW.EXPLAIN", key], Level.ONE, None)
    found = msgspec.msgpack.decode(decoded(result.reply))
    dot = found["visible"]
    held_by = {} if dot is None else await node.intake.held_by(key, {dot["origin"]: dot["timestamp"]})
    shown = presentable(found | {"key": name}, node.origin_names())
    assert isinstance(shown, dict)
    rules = key_rules(node.planner.rules(), number, name, node.planner.region, node.orders.rule_of(number, name))
    shown |= {"database": number, "rules": rules}
    return shown | {"policy": node.policies.policy_of(key).name, "held_by": held_by}


async def _read_body(budget: ByteBudget, request: Request, bytes_max: int) -> bytes:
    pieces: list[bytes] = []
    # Left to the collector, the generator would outlive the request that it reads.
    async with aclosing(request.stream()) as stream:
        with budget.hold("HTTP uploads were refused", request.client.host if request.client else "unknown") as upload:
            async for piece in stream:
                if upload.size + len(piece) > bytes_max:
                    raise ApiError(413, "value_too_large", f"this body has at most {bytes_max} bytes")
                if not budget.grow(upload, len(piece)):
                    break
                pieces.append(piece)
    if upload.scope.cancel_called:
        message = f"the values being received and sent hold more than {budget.most} bytes; try again"
        raise ApiError(503, "overloaded", message, retry=True, outcome="not applied")
    return b"".join(pieces)


def presentable(value: Any, names: Mapping[int, tuple[str, str]]) -> object:
    """What `why` says, for JSON: origins named, and 64-bit numbers as text, since many parsers round these."""
    if isinstance(value, bytes):
        return shown_bytes(value)
    if isinstance(value, Mapping):
        if value and all(isinstance(key, int) for key in value):
            return [_origin(origin, names) | {"timestamp": str(timestamp)} for origin, timestamp in value.items()]
        shown: dict[str, object] = {}
        for key, item in value.items():
            if key == "origin":
                shown |= _origin(item, names)
            elif key == "timestamp" or (key == "value" and isinstance(item, int)):
                shown[key] = str(item)
            else:
                shown[key if isinstance(key, str) else str(shown_bytes(key))] = presentable(item, names)
        return shown
    if isinstance(value, list | tuple):
        return [presentable(item, names) for item in value]
    return value


def _origin(origin: int, names: Mapping[int, tuple[str, str]]) -> dict[str, object]:
    shown: dict[str, object] = {"origin": f"{origin:016x}"}
    if origin in names:
        shown["region"], shown["node"] = names[origin]
    return shown
