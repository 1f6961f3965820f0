"""Erasures over HTTP: start one, list them, and follow one."""

from collections.abc import Callable
from itertools import filterfalse
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote_to_bytes

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.errors import ConfigError
from everwrite.server.commands.handlers.internal.erasures import Order
from everwrite.server.control.erasure.service import ErasureStatus
from everwrite.server.services.web.bodies import error_response
from everwrite.server.services.web.routing import USER_KEY, Routes
from everwrite.server.services.web.specs import Parameter, parse_query
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.services.inspection.inspector import Inspector
    from everwrite.server.services.web.node import HttpNode

__all__ = ["ROUTES", "share_dry_runs"]

ROUTES = Routes()

_ID: Final = (Parameter("id", "The id of an erasure.", required=True),)
_DRY_RUNS: Final = "dry runs"


class ErasureRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Either `keys` or a `prefix`, in UTF-8 with other bytes and % percent-encoded. By default in all `databases`."""

    keys: list[str] = []
    prefix: str | None = None
    databases: list[int] = []
    dry_run: bool = False


class MatchedKeys(msgspec.Struct):
    """The percent-encoded `names` by database, and the number of each node's keys that it has left `unlisted`."""

    names: dict[int, list[str]]
    unlisted: dict[str, int]


def _without(listed: dict[str, list[bytes]], is_withheld: Callable[[bytes], bool]) -> dict[str, list[bytes]]:
    return {name: [*filterfalse(is_withheld, keys)] for name, keys in listed.items()}


async def _matched_keys(inspector: Inspector, status: ErasureStatus) -> MatchedKeys:
    answers, _ = await inspector.gather(_DRY_RUNS, dict[str, list[bytes]])
    listed, names = {node: runs.get(status.id, []) for node, runs in answers.items()}, dict[int, list[str]]()
    stored = set[bytes]().union(*listed.values())
    for number, name in sorted({(database_number(database_of(key)), client_key(key)) for key in stored}):
        names.setdefault(number, []).append(quote(name, safe=":/@{}"))
    left = {node: count - len(listed.get(node, ())) for node, count in status.keys.items()}
    return MatchedKeys(names, {node: count for node, count in left.items() if count > 0})


def _caller(request: Request) -> tuple[bytes, str]:
    return request.scope[USER_KEY], "{}:{}".format(*request.client or ("unknown", 0))


def share_dry_runs(node: HttpNode) -> None:
    """Have a node tell its peers the names that its dry runs have found."""
    node.inspector.topics[_DRY_RUNS] = lambda: node.erasures.agent.listed
    node.inspector.redactions[_DRY_RUNS] = _without


def _refusal(node: HttpNode, request: Request) -> Response | None:
    user = node.access.directory.users.get(request.scope[USER_KEY])
    if user is not None and user.unrestricted:
        return None
    node.access.audit.denied(*_caller(request), "http", "command", b"erase")
    return error_response(403, "forbidden", "an erasure needs an unrestricted user")


def _status_of(node: HttpNode, request: Request) -> ErasureStatus | None:
    return node.erasures.status(parse_query(request.scope["query_string"], _ID)["id"][:100])


@ROUTES.add("POST /v1/erasures", body=ErasureRequest, response=ErasureStatus, example='{"keys": ["user:1"]}')
async def start(node: HttpNode, request: Request, body: ErasureRequest) -> object:
    """Erase keys, and their bytes, on every node."""
    if refused := _refusal(node, request):
        return refused
    if body.prefix and body.prefix.endswith("*"):
        message = "a prefix is literal text, not a pattern: leave out the *, or write it as %2A"
        return error_response(400, "bad_request", message)
    keys, prefix = (
        [*map(unquote_to_bytes, body.keys)],
        None if body.prefix is None else unquote_to_bytes(body.prefix),
    )
    try:
        order = node.erasures.start(keys, prefix, body.databases, dry_run=body.dry_run)
    except ConfigError as error:
        raise HTTPException(400, str(error)) from None
    # Without the names, which the log would keep.
    what = plural(len(keys), "key") if keys else "a prefix"
    where = ",".join(map(str, order.databases)) if body.databases else "all"
    action = f"ERASE {order.id}{' (dry run)' * body.dry_run}: {what}, databases {where}"
    node.access.audit.acted(*_caller(request), action.encode())
    return node.erasures.status(order.id)


@ROUTES.add("GET /v1/erasures", response=list[Order])
async def orders(node: HttpNode) -> object:
    """List the erasures, with the hashes by which a restore skips their keys."""
    return node.erasures.orders()


@ROUTES.add("GET /v1/erasures/progress", query=_ID, response=ErasureStatus)
async def progress(node: HttpNode, request: Request) -> object:
    """Get the progress of an erasure."""
    if (status := _status_of(node, request)) is None:
        return error_response(404, "not_found", "this node knows no such erasure: see `everwrite erasures`")
    return status


@ROUTES.add("GET /v1/erasures/keys", query=_ID, response=MatchedKeys)
async def matched(node: HttpNode, request: Request) -> object:
    """List the keys of a recent dry run: up to 1,000 of each node, and only those that this region may store."""
    if refused := _refusal(node, request):
        return refused
    if (status := _status_of(node, request)) is None or not status.dry_run:
        return error_response(404, "not_found", "this node knows no such dry run")
    return await _matched_keys(node.inspector, status)
