"""Generates the OpenAPI 3.1 document from the routes, their docstrings and their `Spec`s."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
from starlette.routing import BaseRoute, Route

from everwrite.server.common.settings.version import software_version
from everwrite.server.services.web.guard import OPEN, rule_of
from everwrite.server.services.web.specs import UNPARSED, Parameter, Spec

__all__ = ["Endpoint", "endpoints", "openapi_document"]

_SCHEMAS: Final = "#/components/schemas/{name}"
_BYTES: Final = {"schema": {"type": "string", "format": "binary"}}
_ERROR: Final = {
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["code", "message"],
            "properties": {
                "code": {"type": "string", "description": "Stable; match on this."},
                "message": {"type": "string", "description": "For people; it may change."},
                "outcome": {"enum": ["not applied", "unknown"]},
            },
        }
    },
}


class Endpoint(NamedTuple):
    """One method of a route. `right` is the command that a user must be allowed to run; empty if none."""

    method: str
    path: str
    summary: str
    right: str
    spec: Spec


def endpoints(routes: Iterable[BaseRoute]) -> Iterator[Endpoint]:
    """The endpoints of some routes, in their order."""
    for route in routes:
        if isinstance(route, Route) and route.include_in_schema:
            summary = (inspect.getdoc(route.endpoint) or "").partition("\n")[0]
            for method in sorted((route.methods or set()) - {"HEAD"}):
                rule = rule_of(method, re.sub("{.*?}", "{}", route.path_format))
                right = "" if rule == OPEN else rule[0].decode()
                yield Endpoint(method, route.path_format, summary, right, getattr(route.endpoint, "spec", Spec()))


def openapi_document(routes: Iterable[BaseRoute]) -> dict[str, Any]:
    """The document that /openapi.json serves."""
    found = list(endpoints(routes))
    kinds = [kind for each in found for kind in (each.spec.body, each.spec.response) if kind not in (None, bytes)]
    schemas, components = msgspec.json.schema_components(
        [Any if kind is object else kind for kind in kinds], ref_template=_SCHEMAS
    )
    schema_of = dict(zip(kinds, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in found:
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = _operation(endpoint, schema_of)
    error = {"application/json": {"schema": {"$ref": _SCHEMAS.format(name="Error")}}}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Everwrite",
            "version": software_version(),
            "description": "The HTTP API of a node. Credentials are needed once the cluster has a password.",
        },
        "paths": paths,
        "components": {
            "schemas": {**components, "Error": _ERROR},
            "responses": {"Error": {"description": "An error.", "content": error}},
            "securitySchemes": {name: {"type": "http", "scheme": name} for name in ("basic", "bearer")},
        },
        "security": [{"basic": []}, {"bearer": []}],
    }


def _operation(endpoint: Endpoint, schema_of: dict[Any, Any]) -> dict[str, Any]:
    method, path, summary, right, spec = endpoint

    def content(kind: Any, media_type: str) -> dict[str, Any]:
        if kind is bytes:
            return {"application/octet-stream" if media_type == "application/json" else media_type: _BYTES}
        return {media_type: {"schema": schema_of[kind]}}

    responses: dict[str, Any] = {"204": {"description": "Done."}}
    if spec.response is not None:
        responses = {"200": {"description": "Done.", "content": content(spec.response, spec.media_type)}}
    for status, description in spec.other_statuses.items():
        responses[str(status)] = {"description": description}
    for statuses in ("4XX", "5XX"):
        responses[statuses] = {"$ref": "#/components/responses/Error"}
    in_path = [Parameter(name, "Any bytes, percent-encoded.", required=True) for name in re.findall("{(.*?)}", path)]
    shown: dict[str, Any] = {
        "operationId": "_".join([method.lower(), *re.findall(r"[a-z0-9]+", path.removeprefix("/v1"))]),
        "summary": summary,
        "tags": [path.split("/")[2] if path.startswith("/v1/") else "node"],
        "parameters": [
            {"name": each.name, "in": place, "required": each.required, "description": each.description}
            | {"schema": each.schema}
            for place, parameters in (("path", in_path), ("query", spec.query), ("header", spec.headers))
            for each in parameters
        ],
        "responses": responses,
    }
    if spec.body is not None:
        fields = () if spec.body in UNPARSED else msgspec.structs.fields(spec.body)
        required = spec.body is object or any(each.required for each in fields)
        shown["requestBody"] = {"required": required, "content": content(spec.body, "application/json")}
    if right:
        shown["description"] = f"Needs the right to run `{right}`."
    else:
        shown["security"] = []
    return shown
