"""Policies of buckets and the conflict journal over HTTP."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import trio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.bindings.contents import RESTORABLE_KINDS
from everwrite.bindings.discarded import RULE_NAMES, VOID_RULES
from everwrite.crdt.database_keys import database_number
from everwrite.crdt.key_map import KeyMap
from everwrite.server.common.settings.global_settings import NO_POLICY, taken
from everwrite.server.common.settings.node_config import PREFIX_CHARACTERS_MAX
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.services.web.bodies import error_response, json_body, json_response
from everwrite.server.services.web.specs import LIMIT, Parameter, choice, describe, moment, parse_query
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.services.conflicts.journal import Journal

__all__ = ["conflict_routes", "content_of"]

RULES = (*RULE_NAMES.values(), *VOID_RULES)


class BucketPolicy(msgspec.Struct, forbid_unknown_fields=True):
    """Without a `policy` the bucket has none of its own any more."""

    prefix: Annotated[str, msgspec.Meta(min_length=1, max_length=PREFIX_CHARACTERS_MAX)]
    policy: str = ""
    resolver: str = ""


_FILTERS = (
    Parameter("prefix", "Only keys that begin with this.", parse=lambda text: text.encode("latin-1")),
    Parameter("region", "Only conflicts that this region lost."),
    choice("rule", "Only conflicts that this rule decided.", RULES),
    moment("since_ms", "Only from this Unix time in milliseconds on."),
    moment("until_ms", "Only up to this Unix time in milliseconds."),
    LIMIT,
)


def conflict_routes(
    policies: Policies,
    journal: Journal,
    configuration: ConfigAgent,
    key_map: Callable[[], KeyMap] = KeyMap,
) -> list[Route]:
    """The routes of /v1/buckets and /v1/conflicts."""

    async def buckets(_request: Request) -> Response:
        """List the buckets that have a conflict policy."""
        return json_response(policies.shown())

    @describe(body=BucketPolicy)
    async def set_bucket(request: Request) -> Response:
        """Set the conflict policy of a bucket."""
        body = await json_body(request, BucketPolicy, '{"prefix": "orders:", "policy": "siblings"}')
        bucket = f"buckets.{body.prefix}"
        # Taken out, what some nodes' own configurations say would come back.
        policy = taken(f"{bucket}.policy", body.policy or NO_POLICY)
        await configuration.change(Wish({f"{bucket}.policy": policy, f"{bucket}.resolver": body.resolver or None}))
        return json_response(policies.shown())

    @describe(query=_FILTERS)
    async def conflicts(request: Request) -> Response:
        """List the newest entries of this node's conflict journal."""
        # It may take a while to find none.
        found = await trio.to_thread.run_sync(
            partial(journal.find, **parse_query(request.scope["query_string"], _FILTERS))
        )
        return json_response([_presentable(journal.shown(each)) for each in found])

    async def conflict(request: Request) -> Response:
        """Get one conflict with its whole values."""
        found = journal.get(request.path_params["id"])
        if found is None:
            return error_response(404, "not_found", "no conflict with this id is in the journal of this node")
        shown, instance = _presentable(journal.shown(found, whole=True), whole=True), key_map().instance_of(found.key)
        if instance and key_map().is_mixed(instance) and key_map().number_of(found.key) != database_number(instance):
            shown["other_region"] = True  # here its name means another key
        return json_response(shown)

    return [
        Route("/v1/buckets", buckets),
        Route("/v1/buckets", set_bucket, methods=["POST"]),
        Route("/v1/conflicts", conflicts),
        Route("/v1/conflicts/{id}", conflict),
    ]


def _presentable(value: Any, *, whole: bool = False) -> Any:
    if isinstance(value, bytes):
        return shown_bytes(value, whole=whole)
    if isinstance(value, Mapping):
        return {name: _presentable(item, whole=whole) for name, item in value.items()}
    if isinstance(value, tuple):
        return [_presentable(item, whole=whole) for item in value]
    return value


class _Shown(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes as `shown_bytes` has them."""

    text: str | None = None
    base64: bytes | None = None

    def value(self) -> bytes:
        if (self.text is None) == (self.base64 is None):
            raise msgspec.ValidationError("give the bytes as either text or base64")
        return (self.text or "").encode() if self.base64 is None else self.base64


def content_of(kind: str, body: bytes) -> list[tuple[bytes, bytes]]:
    """What is to be written as a `kind`: a body like the `content` of a conflict. Raises HTTPException for others."""
    if kind not in RESTORABLE_KINDS:
        raise HTTPException(400, f"type must be one of {', '.join(RESTORABLE_KINDS)}, not {kind[:40]!r}")
    try:
        found = msgspec.json.decode(body or b"[]", type=list[tuple[_Shown, _Shown]])
        return [(name.value(), value.value()) for name, value in found]
    except msgspec.DecodeError as error:
        raise HTTPException(400, f"the body must be the content that a conflict shows: {error}") from None
