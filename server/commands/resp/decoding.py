"""Decodes the replies to commands that the server runs for its own purposes."""

from __future__ import annotations

from typing import Any

import hiredis

__all__ = ["decode", "error_text"]


def decode(reply: bytes) -> Any:
    """The value of one complete RESP reply. An error reply is returned as a `hiredis.ReplyError`."""
    reader = hiredis.Reader()
    reader.feed(reply)
    return reader.gets()


def error_text(reply: bytes) -> str:
    """The text of an error reply, beginning with its code."""
    return reply[1:].decode(errors="replace").removesuffix("\r\n")
