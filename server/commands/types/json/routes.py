"""The HTTP routes of JSON documents. Values pass through as text, so that only the key's leader parses them."""

from typing import Annotated, Any, Final

import msgspec

from everwrite.server.services.web.data.operations import Call, Steps
from everwrite.server.services.web.data.shapes import SOME, Body, Int64
from everwrite.server.services.web.data.type_routes import TypeRoutes, command_of, right_of
from everwrite.server.services.web.error_responses import ApiError, not_found
from everwrite.server.services.web.specs import Parameter, choice
from everwrite.server.services.web.transport.text import JSON_TYPE, Reply
from everwrite.types.json.coding import Encoded, json_path
from everwrite.types.json.generated_client import Document

OPERATIONS: Final = TypeRoutes()


class NumberIncrement(Body):
    """How much to add to each number that the path matches; negative to subtract."""

    by: Int64 | float = 1


class Numbers(msgspec.Struct):
    """For each match, the number after the increment; null if it is no number."""

    values: list[int | float | None]


class ArrayInsert(Body):
    """Values to insert before `index`, which counts from the end if it is negative. Without it they are appended."""

    values: Annotated[list[msgspec.Raw], SOME]
    index: Int64 | None = None


class Lengths(msgspec.Struct):
    """For each match, the length of the array; null if it is no array."""

    lengths: list[int | None]


class ArrayPop(Body):
    """The index of the item to remove, or the nearest one."""

    index: Int64 = -1


class Items(msgspec.Struct):
    """The items that were removed."""

    values: list[Any]


def _parse_path(text: str) -> str:
    try:
        return text.encode("latin-1").decode()
    except UnicodeDecodeError:
        raise ValueError("must be UTF-8") from None


_PATH: Final = Parameter(
    "path",
    "A JSONPath, whose `$.` may be left out. Default: the whole document.",
    {"type": "string", "examples": ["$.name"]},
    _parse_path,
)
_NO_PARENT: Final = "the path's parent does not exist, or is no object; nothing was done"
_CONDITION: Final = choice("condition", "Write only if the path is absent, or present.", ("absent", "present"))


def _path(call: Call) -> str:
    path: str = call.query.get("path", "$")
    return path


@OPERATIONS.add("GET /v1/keys/{key}/json", "JSON.GET {}", query=[_PATH], response=object)
def get_document(call: Call) -> Steps:
    """Read a JSON document, or with `path` an array of the matches."""
    text = yield b"JSON.GET", call.key, json_path(_path(call)) if "path" in call.query else b"."
    if text is None:
        raise not_found("there is no such key")
    return Reply(200, [JSON_TYPE], text + b"\n")


@OPERATIONS.add("PUT /v1/keys/{key}/json", right_of(Document.set), query=[_PATH, _CONDITION], body=object)
def put_document(call: Call) -> Steps:
    """Write a JSON document, or the value at a path."""
    condition = call.query.get("condition")
    if (yield command_of(Document.set, call, _path(call), Encoded(call.body), condition=condition)) is not None:
        return
    if condition is None:
        raise not_found(_NO_PARENT)
    cause = "does not exist" if condition == "present" else "exists, or its parent does not"
    raise ApiError(412, "precondition_failed", f"the path {cause}; nothing was done")


@OPERATIONS.add("PATCH /v1/keys/{key}/json", right_of(Document.merge), query=[_PATH], body=object)
def patch_document(call: Call) -> Steps:
    """Apply a JSON merge patch (RFC 7396) to a document, or at a path."""
    if (yield command_of(Document.merge, call, _path(call), Encoded(call.body))) is None:
        raise not_found(_NO_PARENT)


@OPERATIONS.add("DELETE /v1/keys/{key}/json", right_of(Document.delete), query=[_PATH])
def delete_document(call: Call) -> Steps:
    """Delete a JSON document, or the matches of a path."""
    yield command_of(Document.delete, call, _path(call))


@OPERATIONS.add(
    "POST /v1/keys/{key}/json/increment",
    right_of(Document.increment),
    query=[_PATH],
    body=NumberIncrement,
    response=Numbers,
)
def increment_numbers(call: Call) -> Steps:
    """Increment numbers in a JSON document."""
    return Numbers((yield command_of(Document.increment, call, _path(call), call.body.by)))


@OPERATIONS.add(
    "POST /v1/keys/{key}/json/insert", right_of(Document.append), query=[_PATH], body=ArrayInsert, response=Lengths
)
def insert_items(call: Call) -> Steps:
    """Append or insert values into arrays of a JSON document."""
    operation, index = (Document.append, ()) if call.body.index is None else (Document.insert, (call.body.index,))
    return Lengths((yield command_of(operation, call, _path(call), *index, *map(Encoded, call.body.values))))


@OPERATIONS.add("POST /v1/keys/{key}/json/pop", right_of(Document.pop), query=[_PATH], body=ArrayPop, response=Items)
def pop_items(call: Call) -> Steps:
    """Remove and return an item of arrays in a JSON document."""
    texts = yield command_of(Document.pop, call, _path(call), call.body.index)
    return Items([msgspec.Raw(text) for text in texts if text is not None])
