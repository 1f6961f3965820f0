"""The configuration of all regions over HTTP: see it and its versions, change it, and have another region lead."""

from typing import TYPE_CHECKING, Any

import msgspec
from starlette.requests import Request

from everwrite.errors import VersionError
from everwrite.server.common.settings.global_config import Document
from everwrite.server.common.settings.global_settings import Value, differences, flat, nested, taken
from everwrite.server.common.settings.instance_settings import SECTION
from everwrite.server.common.settings.residency_settings import is_residency
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.server.services.web.routing import STATUS, Routes, caller_of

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
        """The request for the configuration's leader. Raises ApiError or ConfigError."""
        if self.settings is not None and self.version is not None:
            raise bad_request("settings and version are mutually exclusive: each is a complete configuration")
        if path := next((path for path in self.changes if path.startswith(SECTION)), None):
            raise bad_request(f"{path[:100]} is read-only: `everwrite database` changes it")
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
    shown = await _answer(node, body.wish())
    for path, old, new in differences(before, node.configuration.document.settings):
        if is_residency(path):
            action = f"RESIDENCY {path}={new or ''} (was {old or 'unset'})"
            node.access.audit.acted(*caller_of(request), action.encode())
    return shown


@ROUTES.add("POST /v1/config/lead", body=ConfigLeader, example='{"region": "apac"}')
async def lead(node: HttpNode, body: ConfigLeader) -> object:
    """Make another region the configuration leader."""
    if not body.region:
        raise bad_request("region is empty: it must name the new leader region")
    return await _answer(node, Wish(leader=body.region, forced=body.force))


async def _answer(node: HttpNode, wish: Wish) -> object:
    try:
        return _with_voters(await node.configuration.change(wish))
    except VersionError as error:
        raise ApiError(409, "other_version", str(error), version=node.configuration.document.version) from None


def _with_voters(document: Document) -> dict[str, Any]:
    return _shown(document) | {"voters": [name.rpartition("/")[0] for name in document.voters]}


def _shown(document: Document) -> dict[str, Any]:
    return {
        "version": document.version,
        "leader": document.leader or None,
        "term": document.term,
        "settings": nested(document.settings),
    }
