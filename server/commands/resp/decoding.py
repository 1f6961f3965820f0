"""Decodes the replies to commands that the server runs for its own purposes."""

from typing import Any

from hiredis import Reader, ReplyError

__all__ = ["ReplyError", "decode", "decode_all", "error_text"]


def decode(reply: bytes) -> Any:
    """The value of one complete RESP reply. An error reply is returned as a `ReplyError`."""
    reader = Reader()
    reader.feed(reply)
    return reader.gets()


def decode_all(replies: bytes) -> list[Any]:
    """The values of the complete replies in a pipeline's output."""
    reader, values = Reader(notEnoughData=...), []
    reader.feed(replies)
    while (value := reader.gets()) is not ...:
        values.append(value)
    return values


def error_text(reply: bytes) -> str:
    """The text of an error reply, beginning with its code."""
    return reply[1:].decode(errors="replace").removesuffix("\r\n")
