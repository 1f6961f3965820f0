"""What the routes of the HTTP interface share: JSON out, and small bodies in."""

import json
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from everwrite.server.services.admin.info import RUN_ID
from everwrite.server.services.web.error_responses import bad_request
from everwrite.server.services.web.specs import decode_json
from everwrite.server.services.web.transport.text import Reply, error_json

__all__ = [
    "BODY_BYTES_MAX",
    "error_response",
    "json_body",
    "json_response",
    "response_of",
    "small_body",
    "task_response",
]

BODY_BYTES_MAX: Final = 64 << 10


def json_response(content: object, status: int = 200) -> Response:
    """An answer in JSON. `content` may contain structs."""
    return Response(
        json.dumps(content, default=msgspec.to_builtins).encode() + b"\n", status, media_type="application/json"
    )


def task_response(status: Mapping[str, object]) -> Response:
    """The status of a background task. `run_id` tells it from another node's, or from one after a restart."""
    return json_response({**status, "run_id": RUN_ID})


def error_response(
    status: int, code: str, message: str, headers: Mapping[str, str] | None = None, **details: object
) -> Response:
    """An error, as `error_json` has it."""
    return Response(error_json(code, message, **details), status, headers, "application/json")


def response_of(reply: Reply) -> Response:
    """A `Reply` for Starlette."""
    response = Response(reply.body, reply.status)
    response.raw_headers += reply.headers
    return response


async def json_body[T](request: Request, kind: type[T], example: str) -> T:
    """The small JSON body of a request as `kind`. Raises an error that shows the `example`."""
    return decode_json(await small_body(request), kind, example)


async def small_body(request: Request) -> bytes:
    """The body of a request that says what shall be done. Raises `ApiError` when it is over BODY_BYTES_MAX."""
    body = b""
    # Left to the collector, the generator would outlive the request that it reads.
    async with aclosing(request.stream()) as stream:
        async for piece in stream:
            body += piece
            if len(body) > BODY_BYTES_MAX:
                raise bad_request(f"the body has at most {BODY_BYTES_MAX} bytes")
    return body
