"""Small parts of the text of HTTP requests and responses."""

from __future__ import annotations

from email.utils import formatdate
from http import HTTPStatus

__all__ = ["Headers", "origin_form", "path_and_query", "reason", "with_standard"]

Headers = list[tuple[bytes, bytes]]


def origin_form(target: bytes) -> bytes:
    """Path and query of a request target; one in absolute form (`http://host/path`) loses its start."""
    _, separator, rest = target.partition(b"://")
    if target.startswith((b"/", b"*")) or not separator:
        return target
    authority_bytes = min((i for i in (rest.find(b"/"), rest.find(b"?")) if i >= 0), default=len(rest))
    path = rest[authority_bytes:]
    return path if path.startswith(b"/") else b"/" + path


def path_and_query(target: bytes) -> tuple[bytes, bytes]:
    """The parts of a request target, as they were sent."""
    path, _, query = origin_form(target).partition(b"?")
    return path, query


def with_standard(headers: Headers) -> Headers:
    """The headers of a response with those that every one has."""
    names = {name.lower() for name, _ in headers}
    if b"date" not in names:
        headers.append((b"date", formatdate(usegmt=True).encode()))
    if b"server" not in names:
        headers.append((b"server", b"everwrite"))
    return headers


def reason(status: int) -> bytes:
    """The reason phrase of a status; empty for one that has none."""
    try:
        return HTTPStatus(status).phrase.encode()
    except ValueError:
        return b""
