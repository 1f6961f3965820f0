"""Error replies: which exception each is, whether the command was applied, and whether another node could do better."""

import enum
import re
from collections.abc import Callable
from typing import Final

from everwrite.errors import (
    AuthenticationError,
    Behind,
    CursorError,
    CursorExpiredError,
    DeadlineError,
    EverwriteError,
    InsufficientRightsError,
    JsonError,
    NotAnIntegerError,
    Outcome,
    OverflowError,
    ReadOnlyError,
    ReadTimeout,
    ServerError,
    SiblingsError,
    Stale,
    StorageError,
    TokenError,
    TooLargeError,
    TooManySiblingsError,
    Unavailable,
    WriteTimeout,
    WrongTypeError,
)

__all__ = ["ErrorReply", "Remedy", "error_of"]


class ErrorReply(Exception):
    """An error reply as the parser found it; `str` is its text."""


class Remedy(enum.Enum):
    """What can be done about an error reply."""

    NONE = "none"
    OTHER_NODE = "other node"  # this one can't serve at the moment
    THIS_TIME = "other node, this time"  # this one is well, but hasn't all that the request wants
    DOUBTFUL = "other node, which shows"  # its region's other replicas were too slow, or it is cut off from them
    SPARINGLY = "other node, sparingly"  # this one has too much to do, and the others may, too
    ONCE_MORE = "one other node, sparingly"  # this one is well, and has waited for other regions, as others would


_RECEIVED: Final = r"\(received (?P<received>\d+), required (?P<required>\d+)\)"
_AGES: Final = re.compile(r"(\S+) (?:never|(\d+) ms)")
_LACK: Final = re.compile(r"\(origin ([0-9a-f]+), wanted (\d+), held (\d+)\)")


def _counting(kind: Callable[..., EverwriteError], pattern: str) -> Callable[[str], EverwriteError]:
    """Makes errors of a `kind` whose attributes are the named numbers of `pattern`, if the text has it."""

    def make(text: str) -> EverwriteError:
        numbers = found.groupdict() if (found := re.search(pattern, text)) else {}
        return kind(text, **{name: int(number) for name, number in numbers.items()})

    return make


def _behind(text: str) -> EverwriteError:
    found = _LACK.search(text)
    return Behind(text, origin=int(found[1], 16), wanted=int(found[2]), held=int(found[3])) if found else Behind(text)


def _stale(text: str) -> EverwriteError:
    ages = {region: float(age or "inf") / 1000 for region, age in _AGES.findall(text.rpartition(":")[2])}
    return Stale(text, ages=ages)


def _server_error(text: str) -> EverwriteError:
    return ServerError(text, code=text.partition(" ")[0])


_unavailable: Final = _counting(Unavailable, r"\(required (?P<required>\d+), alive (?P<alive>\d+)\)")
_read_timeout: Final = _counting(ReadTimeout, _RECEIVED)
_write_timeout: Final = _counting(WriteTimeout, _RECEIVED)
_NO: Final = Outcome.NOT_APPLIED
_MAYBE: Final = Outcome.UNKNOWN

_JSON_ERRORS: Final = (
    "invalid JSON", "could not perform this operation on a key that doesn't exist", "new objects must be created",
    "wrong static path", "array index out of range", "index out of bounds", "the operand is not a number",
    "the value to append is not a JSON string",
)  # fmt: skip
_JSON_LIMITS: Final = (
    "a JSON ", "JSON may be nested", "the names and array positions", "the values of a JSON write", "the path visits",
)  # fmt: skip

# The first pattern that the text begins with decides. The texts are those of docs/reference/redis.md.
_KNOWN: Final[tuple[tuple[str, Callable[[str], EverwriteError], Outcome, Remedy], ...]] = (
    ("UNAVAILABLE too few regions ", _unavailable, _NO, Remedy.THIS_TIME),
    ("LOADING the home region of the key", _unavailable, _NO, Remedy.THIS_TIME),
    ("UNAVAILABLE ", _unavailable, _NO, Remedy.OTHER_NODE),
    ("WRITETIMEOUT ", _write_timeout, _MAYBE, Remedy.NONE),
    ("READTIMEOUT too few regions ", _read_timeout, _NO, Remedy.ONCE_MORE),
    ("READTIMEOUT others were writing the key", _read_timeout, _NO, Remedy.ONCE_MORE),
    ("READTIMEOUT ", _read_timeout, _NO, Remedy.DOUBTFUL),
    ("BEHIND ", _behind, _NO, Remedy.THIS_TIME),
    ("STALE ", _stale, _NO, Remedy.THIS_TIME),
    ("MISCONF Errors writing to the log: the disk is full", ReadOnlyError, _NO, Remedy.OTHER_NODE),
    # The command ran, but its log couldn't be written: a restart may or may not find it.
    ("MISCONF ", StorageError, _MAYBE, Remedy.OTHER_NODE),
    ("OVERLOADED ", DeadlineError, _NO, Remedy.SPARINGLY),
    ("LOADING ", _server_error, _NO, Remedy.OTHER_NODE),
    ("ERR max number of clients reached", _server_error, _NO, Remedy.OTHER_NODE),
    ("ERR the node's memory for requests is used up", _server_error, _NO, Remedy.OTHER_NODE),
    ("WRONGTYPE ", WrongTypeError, _NO, Remedy.NONE),
    ("SIBLINGS the key has 100", TooManySiblingsError, _NO, Remedy.NONE),
    ("SIBLINGS ", SiblingsError, _NO, Remedy.NONE),
    ("NORIGHTS ", InsufficientRightsError, _NO, Remedy.NONE),
    ("BADCURSOR ", CursorError, _NO, Remedy.NONE),
    ("CURSOREXPIRED ", CursorExpiredError, _NO, Remedy.NONE),
    ("NOAUTH ", AuthenticationError, _NO, Remedy.NONE),
    ("WRONGPASS ", AuthenticationError, _NO, Remedy.NONE),
    ("NOPERM ", AuthenticationError, _NO, Remedy.NONE),
    ("ERR AUTH ", AuthenticationError, _NO, Remedy.NONE),
    ("ERR value is not an integer", NotAnIntegerError, _NO, Remedy.NONE),
    ("ERR hash value is not an integer", NotAnIntegerError, _NO, Remedy.NONE),
    ("ERR increment or decrement would overflow", OverflowError, _NO, Remedy.NONE),
    ("ERR decrement would overflow", OverflowError, _NO, Remedy.NONE),
    ("ERR key is too long", TooLargeError, _NO, Remedy.NONE),
    ("ERR too long", TooLargeError, _NO, Remedy.NONE),
    ("ERR the writes exceed", TooLargeError, _NO, Remedy.NONE),
    ("ERR the result is not a finite number", OverflowError, _NO, Remedy.NONE),
    *((f"ERR {start}", JsonError, _NO, Remedy.NONE) for start in _JSON_ERRORS),
    *((f"ERR {start}", TooLargeError, _NO, Remedy.NONE) for start in _JSON_LIMITS),
    ("ERR this is no session token", TokenError, _NO, Remedy.NONE),
    ("ERR the session token is", TokenError, _NO, Remedy.NONE),
    ("ERR a session token has", TokenError, _NO, Remedy.NONE),
    ("ERR EW.ONCE: a later id", _server_error, _MAYBE, Remedy.NONE),
    ("OOM command not allowed", _server_error, _NO, Remedy.NONE),
    ("OOM ", _server_error, _MAYBE, Remedy.NONE),
    ("ERR the script has run", _server_error, _MAYBE, Remedy.NONE),
    ("ERR internal error", _server_error, _MAYBE, Remedy.NONE),
)


def error_of(text: str) -> tuple[EverwriteError, Remedy]:
    """The exception for an error reply, with its `outcome` as if the command were a write.

    >>> from everwrite.client.replies import error_of
    >>> error, remedy = error_of("UNAVAILABLE no quorum (required 2, alive 1)")
    >>> error.required, error.alive, error.outcome.value, remedy.value
    (2, 1, 'not applied', 'other node')
    """
    found = next((known for known in _KNOWN if text.startswith(known[0])), None)
    make, outcome, remedy = found[1:] if found else (_server_error, _NO, Remedy.NONE)
    error = make(text)
    error.outcome = outcome
    return error, remedy
