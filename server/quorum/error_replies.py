"""Exceptions as Redis error replies."""

from __future__ import annotations

from everwrite.errors import Behind, EverwriteError, ReadTimeout, Recovering, Stale, Unavailable, WriteTimeout
from everwrite.server.redis.resp import Error, encode

__all__ = ["error_reply"]


def error_reply(error: EverwriteError) -> bytes:
    """The error reply of Redis's protocol that tells of an exception."""
    codes: tuple[tuple[type[EverwriteError], str], ...] = (
        (Behind, "BEHIND"),
        (Stale, "STALE"),
        (Recovering, "LOADING"),
        (Unavailable, "UNAVAILABLE"),
        (WriteTimeout, "WRITETIMEOUT"),
        (ReadTimeout, "READTIMEOUT"),
    )
    code = next((code for kind, code in codes if isinstance(error, kind)), "ERR")
    return encode(Error(f"{code} {error}"))
