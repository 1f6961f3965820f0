"""Values over HTTP at the level SERIAL, with the preconditions of RFC 9110, section 13.1."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from starlette.exceptions import HTTPException

from everwrite.errors import SiblingsError, StorageError, WrongTypeError

__all__ = ["CONDITIONS", "SerialValues", "etag_of", "refuse_conditions"]

# The headers that make a write depend on what is there.
CONDITIONS: Final = ("if-match", "if-none-match")

Operate = Callable[[Sequence[bytes]], Awaitable[bytes]]


def etag_of(value: bytes) -> str:
    """A value's entity tag: 128 bits of its BLAKE2b, in quotes."""
    return f'"{hashlib.blake2b(value, digest_size=16).hexdigest()}"'


def refuse_conditions(headers: Mapping[str, str]) -> None:
    """Raise an HTTPException when a request that isn't at SERIAL has a precondition: it would promise too much."""
    named = next((name for name in CONDITIONS if name in headers), None)
    if named is not None:
        raise HTTPException(400, f"{named} needs ?consistency=SERIAL: at other levels two writers could both succeed")


class SerialValues:
    """See the module. `operate` carries out a command of Redis at SERIAL and gives its reply in RESP3.

    Where a condition doesn't hold, an HTTPException with 412 is raised and nothing was done.
    """

    def __init__(self, operate: Operate) -> None:
        self._operate = operate

    async def get(self, key: bytes) -> bytes | None:
        """The value; None when there is none. Raises WrongTypeError."""
        return _value_of(await self._operate([b"GET", key]))

    async def put(self, key: bytes, value: bytes, seconds: int | None, headers: Mapping[str, str]) -> None:
        """Write a value that expires after so many seconds (None: never), if the headers' conditions hold."""
        words = [b"SET", key, value] + ([] if seconds is None else [b"EX", b"%d" % seconds])
        if "if-none-match" in headers:
            if "if-match" in headers or headers["if-none-match"].strip() != "*":
                raise HTTPException(400, "if-none-match must be * here, and without if-match")
            words.append(b"NX")
        elif headers.get("if-match", "").strip() == "*":
            words.append(b"XX")
        elif "if-match" in headers:
            words += [b"IFEQ", await self._matching(key, headers["if-match"])]
        if _value_of(await self._operate(words)) is None:
            raise _failed()

    async def delete(self, key: bytes, headers: Mapping[str, str]) -> None:
        """Delete a key, if the headers' condition holds."""
        if "if-none-match" in headers:
            raise HTTPException(400, "if-none-match means nothing here: a DELETE takes if-match")
        if "if-match" not in headers:
            _value_of(await self._operate([b"DEL", key]))
            return
        if headers["if-match"].strip() == "*":
            words = [b"DEL", key]
        else:
            words = [b"DELIFEQ", key, await self._matching(key, headers["if-match"])]
        if _value_of(await self._operate(words)) == b"0":
            raise _failed()

    async def _matching(self, key: bytes, tag: str) -> bytes:
        """What the key holds, if that has this tag: the write then goes by the value itself."""
        if not re.fullmatch('"[0-9a-f]{32}"', tag.strip()):
            raise HTTPException(400, "if-match must be * or one tag, as a GET at SERIAL answers it in its ETag")
        value = await self.get(key)
        if value is None or etag_of(value) != tag.strip():
            raise _failed()
        return value


def _failed() -> HTTPException:
    return HTTPException(412, "the key holds something else; nothing was done")


def _value_of(reply: bytes) -> bytes | None:
    """What a reply in RESP3 says; None for null. Raises WrongTypeError, and StorageError for other errors."""
    kind, text = reply[:1], reply[1:].partition(b"\r\n")
    if kind == b"-":
        error = text[0].decode("utf-8", "replace")
        if error.startswith("SIBLINGS"):
            raise SiblingsError(error)
        raise (WrongTypeError if error.startswith("WRONGTYPE") else StorageError)(error)
    if kind == b"$":
        return text[2][:-2]
    return None if kind == b"_" else text[0]
