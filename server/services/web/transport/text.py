"""Whole responses, and the shape of error bodies."""

import json
from typing import Final, NamedTuple

__all__ = ["JSON_TYPE", "Headers", "Reply", "error_json", "error_reply"]

Headers = list[tuple[bytes, bytes]]

JSON_TYPE: Final = b"content-type", b"application/json"


class Reply(NamedTuple):
    """A whole response. `headers` have lower-case names, and no content-length."""

    status: int
    headers: Headers
    body: bytes = b""


def error_json(code: str, message: str, **details: object) -> bytes:
    """The one shape of an error body: `{"error": {"code": ..., "message": ..., ...}}`."""
    return json.dumps({"error": {"code": code, "message": message, **details}}).encode() + b"\n"


def error_reply(status: int, code: str, message: str, *, retry: bool = False, **details: object) -> Reply:
    """An error response; with `retry` it has a Retry-After header."""
    headers = [JSON_TYPE, (b"retry-after", b"1")] if retry else [JSON_TYPE]
    return Reply(status, headers, error_json(code, message, **details))
