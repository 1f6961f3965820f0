"""Erasures over HTTP: start one, list them, and follow one."""

from collections.abc import Callable
from itertools import filterfalse
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote_to_bytes

import msgspec
from starlette.requests import Request

from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.server.commands.handlers.internal.erasures import Order
from everwrite.server.control.erasure.service import ErasureStatus
from everwrite.server.services.web.error_responses import ApiError, bad_request, not_found
from everwrite.server.services.web.routing import USER_KEY, Query, Routes, caller_of
from everwrite.server.services.web.specs import Parameter, parse_query
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.services.inspection.inspector import Inspector
    from everwrite.server.services.web.node import HttpNode

__all__ = ["ROUTES", "share_dry_runs"]

ROUTES = Routes()

_ID: Final = (Parameter("id", "The id of an erasure.", parse=lambda text: text[:100], required=True),)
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


def share_dry_runs(node: HttpNode) -> None:
    """Have a node tell its peers the names that its dry runs have found."""
    node.inspector.topics[_DRY_RUNS] = lambda: node.erasures.agent.listed
    node.inspector.redactions[_DRY_RUNS] = _without


def _require_unrestricted(node: HttpNode, request: Request) -> None:
    user = node.access.directory.users.get(request.scope[USER_KEY])
    if user is None or not user.unrestricted:
        node.access.audit.denied(*caller_of(request), "http", "command", b"erase")
        raise ApiError(403, "forbidden", "an erasure needs an unrestricted user")


@ROUTES.add("POST /v1/erasures", body=ErasureRequest, response=ErasureStatus, example='{"keys": ["user:1"]}')
async def start(node: HttpNode, request: Request, body: ErasureRequest) -> object:
    """Erase keys, and their bytes, on every node."""
    _require_unrestricted(node, request)
    if body.prefix and body.prefix.endswith("*"):
        raise bad_request("a prefix is literal text, not a pattern: leave out the *, or write it as %2A")
    keys, prefix = (
        [*map(unquote_to_bytes, body.keys)],
        None if body.prefix is None else unquote_to_bytes(body.prefix),
    )
    order = node.erasures.start(keys, prefix, body.databases, dry_run=body.dry_run)
    # Without the names, which the log would keep.
    what = plural(len(keys), "key") if keys else "a prefix"
    where = ",".join(map(str, order.databases)) if body.databases else "all"
    action = f"ERASE {order.id}{' (dry run)' * body.dry_run}: {what}, databases {where}"
    node.access.audit.acted(*caller_of(request), action.encode())
    return node.erasures.status(order.id)


@ROUTES.add("GET /v1/erasures", response=list[Order])
async def orders(node: HttpNode) -> object:
    """List the erasures, with the hashes by which a restore skips their keys."""
    return node.erasures.orders()


@ROUTES.add("GET /v1/erasures/progress", query=_ID, response=ErasureStatus)
async def progress(node: HttpNode, query: Query) -> object:
    """Get the progress of an erasure."""
    if (status := node.erasures.status(query["id"])) is None:
        raise not_found("this node knows no such erasure: see `everwrite erasures`")
    return status


@ROUTES.add("GET /v1/erasures/keys", query=_ID, response=MatchedKeys)
async def matched(node: HttpNode, request: Request) -> object:
    """List the keys of a recent dry run: up to 1,000 of each node, and only those that this region may store."""
    _require_unrestricted(node, request)
    query = parse_query(request.scope["query_string"], _ID)  # only now, so that every denial is audited
    if (status := node.erasures.status(query["id"])) is None or not status.dry_run:
        raise not_found("this node knows no such dry run")
    return await _matched_keys(node.inspector, status)
