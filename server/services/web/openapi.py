"""Generates the OpenAPI 3.1 document from the routes, their docstrings and their `Spec`s."""

import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from everwrite.server.common.settings.version import software_version
from everwrite.server.services.web.routing import DeclaredRoute
from everwrite.server.services.web.specs import UNPARSED, Parameter

__all__ = ["openapi_document"]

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


def openapi_document(routes: Sequence[DeclaredRoute]) -> dict[str, Any]:
    """The document that /openapi.json serves."""
    kinds = [kind for each in routes for kind in (each.spec.body, each.spec.response) if kind not in (None, bytes)]
    schemas, components = msgspec.json.schema_components(
        [Any if kind is object else kind for kind in kinds], ref_template=_SCHEMAS
    )
    schema_of = dict(zip(kinds, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in routes:
        paths.setdefault(endpoint.path_format, {})[endpoint.method.lower()] = _operation(endpoint, schema_of)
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


def _operation(endpoint: DeclaredRoute, schema_of: dict[Any, Any]) -> dict[str, Any]:
    method, path, spec = endpoint.method, endpoint.path_format, endpoint.spec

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
        "summary": endpoint.summary,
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
    if endpoint.right:
        shown["description"] = f"Needs the right to run `{endpoint.right.split()[0]}`."
    else:
        shown["security"] = []
    return shown
