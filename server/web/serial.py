"""Values over HTTP at the level SERIAL, with the preconditions of RFC 9110, section 13.1."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Final

from starlette.exceptions import HTTPException

from everwrite.server.web.key_commands import KeyCommands

__all__ = ["CONDITIONS", "delete_if", "etag_of", "put_if", "refuse_conditions"]

# The headers that make a write depend on what is there.
CONDITIONS: Final = ("if-match", "if-none-match")


def etag_of(value: bytes) -> str:
    """A value's entity tag: 128 bits of its BLAKE2b, in quotes."""
    return f'"{hashlib.blake2b(value, digest_size=16).hexdigest()}"'


def refuse_conditions(headers: Mapping[str, str]) -> None:
    """Raise an HTTPException when a request that isn't at SERIAL has a precondition: it would promise too much."""
    named = next((name for name in CONDITIONS if name in headers), None)
    if named is not None:
        raise HTTPException(400, f"{named} needs ?consistency=SERIAL: at other levels two writers could both succeed")


async def put_if(run: KeyCommands, words: list[bytes], headers: Mapping[str, str]) -> None:
    """Run a SET under the preconditions in the headers. Raises HTTPException with 412 if one does not hold."""
    if "if-none-match" in headers:
        if "if-match" in headers or headers["if-none-match"].strip() != "*":
            raise HTTPException(400, "if-none-match must be * here, and without if-match")
        words = [*words, b"NX"]
    elif headers.get("if-match", "").strip() == "*":
        words = [*words, b"XX"]
    elif "if-match" in headers:
        words = [*words, b"IFEQ", await _matching(run, words[1], headers["if-match"])]
    if await run(*words) is None:
        raise _failed()


async def delete_if(run: KeyCommands, key: bytes, headers: Mapping[str, str]) -> None:
    """Delete a key under the precondition in the headers. Raises HTTPException with 412 if it does not hold."""
    if "if-none-match" in headers:
        raise HTTPException(400, "if-none-match means nothing here: a DELETE takes if-match")
    if headers.get("if-match", "*").strip() == "*":
        deleted = await run(b"DEL", key)
    else:
        deleted = await run(b"DELIFEQ", key, await _matching(run, key, headers["if-match"]))
    if not deleted and "if-match" in headers:
        raise _failed()


async def _matching(run: KeyCommands, key: bytes, tag: str) -> bytes:
    """What the key holds, if that has this tag: the write then goes by the value itself."""
    if not re.fullmatch('"[0-9a-f]{32}"', tag.strip()):
        raise HTTPException(400, "if-match must be * or one tag, as a GET at SERIAL answers it in its ETag")
    value: bytes | None = await run(b"GET", key)
    if value is None or etag_of(value) != tag.strip():
        raise _failed()
    return value


def _failed() -> HTTPException:
    return HTTPException(412, "the key holds something else; nothing was done")
