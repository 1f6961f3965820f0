"""The process in which handlers of buckets run: `python -m everwrite.server.services.conflicts.resolver_worker BYTES`.

It reads questions and writes answers, each a frame of 4 bytes length (big-endian) and msgpack. A question is the name
of a handler, module:function, and the siblings; an answer whether it went well, and the value or what went wrong. BYTES
bounds the memory that it may use for data.
"""

import importlib
import resource
import signal
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import IO, Any, Final

import msgspec

__all__ = ["FRAME", "Answer", "Question", "Sibling", "load", "read_frame", "resolve"]

FRAME: Final = struct.Struct(">I")
REASON_CHARACTERS_MAX: Final = 300


class Sibling(msgspec.Struct, array_like=True, frozen=True):
    """One of the values that a handler makes one of: who wrote it, and when, in Unix ms.

    `origin` and `timestamp` name the write, and order siblings of the same millisecond.
    """

    value: bytes
    region: str | None
    node: str | None
    at_ms: int
    origin: int
    timestamp: int


class Question(msgspec.Struct, array_like=True, frozen=True):
    """Siblings for a handler, the oldest first."""

    resolver: str
    siblings: list[Sibling]


class Answer(msgspec.Struct, array_like=True, frozen=True):
    """The value, or why there is none."""

    value: bytes | None
    reason: str = ""


Handler = Callable[[Sequence[Sibling]], object]


@lru_cache(maxsize=64)
def load(name: str) -> Handler:
    """The handler module:function. Raises what importing it raises, and AttributeError."""
    module, _, function = name.partition(":")
    found: Any = importlib.import_module(module)
    for part in function.split("."):
        found = getattr(found, part)
    handler: Handler = found
    return handler


def resolve(question: Question) -> Answer:
    """Run a handler; without siblings only load it. Whatever it raises is the reason for an answer without a value."""
    try:
        handler = load(question.resolver)
        value = handler(question.siblings) if question.siblings else b""
    except MemoryError:
        return Answer(None, "it used up its memory")
    except Exception as error:
        return Answer(None, f"{type(error).__name__}: {error}"[:REASON_CHARACTERS_MAX])
    if not isinstance(value, bytes):
        return Answer(None, f"it returned {type(value).__name__}, not bytes")
    return Answer(value)


def read_frame(stream: IO[bytes]) -> bytes | None:
    """The next frame's content; None at the end, also if that is within a frame."""
    if len(head := stream.read(FRAME.size)) < FRAME.size:
        return None
    content = stream.read(size := FRAME.unpack(head)[0])
    return content if len(content) == size else None


def main() -> None:
    """Answer questions until there are no more."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group; the node ends this one
    limit = int(sys.argv[1])
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    questions, answers = sys.stdin.buffer, sys.stdout.buffer
    # What a handler prints mustn't come between the answers.
    sys.stdout = sys.stderr
    # The node may be killed at any time, and its log is this process's standard error.
    with suppress(BrokenPipeError), answers:
        while (data := read_frame(questions)) is not None:
            answer = msgspec.msgpack.encode(resolve(msgspec.msgpack.decode(data, type=Question)))
            answers.write(FRAME.pack(len(answer)) + answer)
            answers.flush()


if __name__ == "__main__":
    main()
