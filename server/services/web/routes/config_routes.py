"""The configuration of all regions over HTTP: see it and its versions, change it, and have another region lead."""

from typing import TYPE_CHECKING, Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from everwrite.errors import VersionError
from everwrite.server.common.settings.global_config import Document
from everwrite.server.common.settings.global_settings import Value, differences, flat, nested, taken
from everwrite.server.common.settings.instance_settings import SECTION
from everwrite.server.common.settings.residency_settings import is_residency
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.services.web.bodies import error_response, json_response
from everwrite.server.services.web.routing import STATUS, USER_KEY, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()


class ConfigChange(msgspec.Struct, forbid_unknown_fields=True):
    """What shall hold: all `settings`, or those of a `version`, and then `changes` by path; null takes one out."""

    changes: dict[str, Value | None] = {}
    settings: dict[str, Any] | None = None
    version: int | None = None
    expect: int | None = None
    force: bool = False

    def wish(self) -> Wish:
        """The request for the configuration's leader. Raises HTTPException or ConfigError."""
        if self.settings is not None and self.version is not None:
            raise HTTPException(400, "settings and version are mutually exclusive: each is a complete configuration")
        if path := next((path for path in self.changes if path.startswith(SECTION)), None):
            raise HTTPException(400, f"{path[:100]} is read-only: `everwrite database` changes it")
        settings = None if self.settings is None else flat(self.settings)
        changes = {path: None if value is None else taken(path, value) for path, value in self.changes.items()}
        return Wish(changes, settings, self.version, "", self.expect, cautious=not self.force)


class ConfigLeader(msgspec.Struct, forbid_unknown_fields=True):
    """The region that shall lead; with `force`, also without a majority."""

    region: str
    force: bool = False


@ROUTES.add("GET /v1/config")
async def show(node: HttpNode) -> object:
    """Get the cluster-wide configuration."""
    return _with_voters(node.configuration.document)


@ROUTES.add("GET /v1/weights", STATUS)
async def weights(node: HttpNode) -> object:
    """Get the weights of the regions."""
    shown = _shown(node.configuration.document)
    regions = shown["settings"].get("regions", {})
    found = {
        name: {"weight": each["weight"]}
        for name, each in regions.items()
        if isinstance(each, dict) and "weight" in each
    }
    return shown | {"settings": {"regions": found}}


@ROUTES.add("GET /v1/config/history")
async def history(node: HttpNode) -> object:
    """List the versions of the configuration."""
    return [
        {"version": each.version, "at_ms": each.at_ms, "by": each.by, "settings": nested(each.settings)}
        for each in node.configuration.document.history
    ]


@ROUTES.add("POST /v1/config", body=ConfigChange, example='{"changes": {"regions.apac.weight": 0.5}, "expect": 3}')
async def change(node: HttpNode, request: Request, body: ConfigChange) -> object:
    """Change the cluster-wide configuration."""
    before = node.configuration.document.settings
    response = await _answer(node, body.wish())
    user, client = request.scope.get(USER_KEY, b""), ":".join(map(str, request.client or ()))
    after = node.configuration.document.settings if response.status_code == 200 else before
    for path, old, new in differences(before, after):
        if is_residency(path):
            node.access.audit.acted(user, client, f"RESIDENCY {path}={new or ''} (was {old or 'unset'})".encode())
    return response


@ROUTES.add("POST /v1/config/lead", body=ConfigLeader, example='{"region": "apac"}')
async def lead(node: HttpNode, body: ConfigLeader) -> object:
    """Make another region the configuration leader."""
    if not body.region:
        raise HTTPException(400, "region is empty: it must name the new leader region")
    return await _answer(node, Wish(leader=body.region, forced=body.force))


async def _answer(node: HttpNode, wish: Wish) -> Response:
    try:
        return json_response(_with_voters(await node.configuration.change(wish)))
    except VersionError as error:
        return error_response(409, "other_version", str(error), version=node.configuration.document.version)


def _with_voters(document: Document) -> dict[str, Any]:
    return _shown(document) | {"voters": [name.rpartition("/")[0] for name in document.voters]}


def _shown(document: Document) -> dict[str, Any]:
    return {
        "version": document.version,
        "leader": document.leader or None,
        "term": document.term,
        "settings": nested(document.settings),
    }
