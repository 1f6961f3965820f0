"""Policies of buckets and the conflict journal over HTTP."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import trio
from starlette.requests import Request

from everwrite.bindings.discarded import RULE_NAMES, VOID_RULES
from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.server.commands.types.form_table import VIEWS
from everwrite.server.commands.types.pages import PAGE_ROWS
from everwrite.server.common.settings.global_settings import NO_POLICY, taken
from everwrite.server.common.settings.node_config import PREFIX_CHARACTERS_MAX
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.services.conflicts.restoring import restore
from everwrite.server.services.web.data.execution import decoded
from everwrite.server.services.web.error_responses import ApiError, not_found
from everwrite.server.services.web.routing import AUTHORIZE_KEY, STATUS, USER_KEY, Query, Routes
from everwrite.server.services.web.specs import LIMIT, Parameter, choice, moment
from everwrite.types.table import types_with
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.services.conflicts.journal import Conflict
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()

RULES = (*RULE_NAMES.values(), *VOID_RULES)


class BucketPolicy(msgspec.Struct, forbid_unknown_fields=True):
    """Without a `policy` the bucket has none of its own any more."""

    prefix: Annotated[str, msgspec.Meta(min_length=1, max_length=PREFIX_CHARACTERS_MAX)]
    policy: str = ""
    resolver: str = ""


_FILTERS = (
    Parameter("prefix", "Only keys that begin with this, in any database.", parse=lambda text: text.encode("latin-1")),
    Parameter("region", "Only conflicts that this region lost."),
    choice("rule", "Only conflicts that this rule decided.", RULES),
    moment("since_ms", "Only from this Unix time in milliseconds on."),
    moment("until_ms", "Only up to this Unix time in milliseconds."),
    LIMIT,
)


def _shown(node: HttpNode, conflict: Conflict, *, whole: bool = False) -> dict[str, Any]:
    number = node.frontend.key_map.number_of(conflict.key)
    database = database_number(database_of(conflict.key)) if number is None else number
    fields = node.journal.shown(conflict, whole=whole) | {"database": database, "name": client_key(conflict.key)}
    if whole and conflict.content is not None:
        fields |= _readable_content(conflict.kind, conflict.content)
    if number is None:
        fields["other_region"] = True  # here its name means another key
    return dict(_presentable(fields, whole=whole))


def _requested(node: HttpNode, request: Request) -> Conflict:
    if (found := node.journal.get(request.path_params["id"])) is None:
        raise not_found("no conflict with this id is in the journal of this node")
    return found


@ROUTES.add("GET /v1/buckets", STATUS)
async def buckets(node: HttpNode) -> object:
    """List the buckets that have a conflict policy."""
    return node.policies.shown()


@ROUTES.add("POST /v1/buckets", body=BucketPolicy, example='{"prefix": "orders:", "policy": "siblings"}')
async def set_bucket(node: HttpNode, body: BucketPolicy) -> object:
    """Set the conflict policy of a bucket."""
    bucket = f"buckets.{body.prefix}"
    # Taken out, what some nodes' own configurations say would come back.
    policy = taken(f"{bucket}.policy", body.policy or NO_POLICY)
    await node.configuration.change(Wish({f"{bucket}.policy": policy, f"{bucket}.resolver": body.resolver or None}))
    return node.policies.shown()


@ROUTES.add("GET /v1/conflicts", "EW.CONFLICTS", query=_FILTERS)
async def conflicts(node: HttpNode, query: Query) -> object:
    """List the newest entries of this node's conflict journal."""
    # It may take a while to find none.
    found = await trio.to_thread.run_sync(partial(node.journal.find, **query))
    return [_shown(node, each) for each in found]


@ROUTES.add("GET /v1/conflicts/{id}", "EW.CONFLICTS")
async def conflict(node: HttpNode, request: Request) -> object:
    """Get one conflict with its whole values."""
    return _shown(node, _requested(node, request), whole=True)


@ROUTES.add("POST /v1/conflicts/{id}/restore", "EW.CONFLICTS")
async def restore_conflict(node: HttpNode, request: Request) -> object:
    """Write the discarded value again, with its own TTL or else that of the key."""
    found, key_map = _requested(node, request), node.frontend.key_map
    if (number := key_map.number_of(found.key)) is None:
        raise ApiError(409, "other_region", f"the key of {found.id} belongs to another region: restore it there")
    name, deletes = client_key(found.key), found.kind == "string" and found.loser_value is None
    command = (b"DEL", name) if deletes else (b"SET", name, b"")
    request.scope[AUTHORIZE_KEY](request.scope[USER_KEY], command, database=key_map.ids[number])

    async def run(*words: bytes) -> Any:
        return decoded((await node.intake.execute(words, node.coordination.level_of([found.key]), None)).reply)

    return {"restored": await restore(found, run, node.store.now_ms())}


def _readable_content(kind: str, content: Sequence[tuple[bytes, bytes]]) -> dict[str, object]:
    """The first `rows` of a loser as clients would read them, and the `row_count`; of a document, also the `path`."""
    if kind in types_with("nested"):
        steps = msgspec.json.decode(content[0][0])
        # An item is named by its position, which is no index.
        path = "".join(f".{step}" if isinstance(step, str) else "[...]" for step in steps)
        return {"rows": ((content[0][1],),), "row_count": 1, "path": f"${path}"}
    rows = [row for element in content if (row := VIEWS[kind].element_row(*element))] if kind in VIEWS else []
    return {"rows": tuple(rows[:PAGE_ROWS]), "row_count": len(rows)}


def _presentable(value: Any, *, whole: bool = False) -> Any:
    if isinstance(value, bytes):
        return shown_bytes(value, whole=whole)
    if isinstance(value, Mapping):
        return {name: _presentable(item, whole=whole) for name, item in value.items()}
    if isinstance(value, tuple):
        return [_presentable(item, whole=whole) for item in value]
    return value
