"""Redis error replies as exceptions, and the reverse."""

from typing import Final

from everwrite.client.replies import error_of
from everwrite.errors import (
    Behind,
    EverwriteError,
    ReadTimeout,
    Recovering,
    ServerError,
    Stale,
    StorageError,
    Unavailable,
    WriteTimeout,
)
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.storage.checked_table import is_damage

__all__ = ["ClockAhead", "Overloaded", "error_reply", "exception_of", "is_from_damage"]


class ClockAhead(Unavailable):
    """The node that would run the write refuses it, because its clock is ahead."""


class Overloaded(Unavailable):
    """The node that would run the command lacks the time or the memory."""


# Replies that the server tells apart, and the Python client does not.
_REFUSALS: Final = {
    "UNAVAILABLE this node's clock is ahead": ClockAhead,
    "LOADING ": Recovering,
    "OVERLOADED ": Overloaded,
    "ERR the node's memory for requests is used up": Overloaded,
}


def exception_of(text: str) -> EverwriteError:
    """The exception for the text of an error reply; `StorageError` if no other fits."""
    message = text.partition(" ")[2]
    for prefix, refusal in _REFUSALS.items():
        if text.startswith(prefix):
            return refusal(message)
    error, _ = error_of(text)
    if isinstance(error, ServerError):
        return StorageError(message)
    error.args = (message,)
    return error


def is_from_damage(error: BaseException) -> bool:
    """Whether a read has met damage, or the store has stopped because a write has. The node repairs both."""
    return is_damage(error) or (type(error) is StorageError and is_damage(error.__cause__ or error))


def error_reply(error: EverwriteError, *, writes: bool = True) -> bytes:
    """The error reply of Redis's protocol that tells of an exception, for a command that `writes` or not."""
    if is_from_damage(error) and not writes:
        error = Recovering(f"a damaged table has yet to be repaired: {error}")
    elif is_from_damage(error):
        # It may have come after a write. The node repairs itself, so a later attempt can succeed.
        error = WriteTimeout(f"the outcome is unknown, because of damaged data (received 0, required 1): {error}")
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
