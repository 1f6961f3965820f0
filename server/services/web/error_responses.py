"""The HTTP response for each exception and each error reply of a command."""

import math
import re
from typing import Final

from everwrite import errors
from everwrite.server.requests.rpc.error_replies import ClockAhead, Overloaded, exception_of
from everwrite.server.services.web.transport.text import Reply, error_reply

__all__ = ["ApiError", "bad_request", "error_of", "not_found", "response_to"]

_NOT_APPLIED: Final = "not applied"
# Exceptions whose message is all there is to say. The first that fits applies.
_PLAIN: Final = (
    (errors.ConfigError | errors.ProtocolError, 400, "bad_request"),
    (errors.TokenError, 400, "bad_token"),
    (errors.AuthenticationError, 403, "forbidden"),
    (errors.SiblingsError | errors.TooManySiblingsError, 409, "siblings"),
    (errors.WrongTypeError, 409, "wrong_type"),
    (errors.NotAnIntegerError | errors.OverflowError | errors.InsufficientRightsError, 409, "command_failed"),
    (errors.JsonError, 409, "command_failed"),
    (errors.TooLargeError, 413, "value_too_large"),
    # Not 503, which would also send reads to another node.
    (errors.ReadOnlyError, 507, "disk_full"),
    (errors.StorageError | errors.ClosedError, 503, "unavailable"),
)
_NOT_SERIAL: Final = "SERIAL supports only string values, without Idempotency-Key"
# Error replies that no exception class stands for: their start, the status, the code, and a message of their own.
_REPLIES: Final = (
    ("ERR the level SERIAL takes", 400, "bad_request", _NOT_SERIAL),
    ("ERR the content isn't one of", 400, "bad_request", ""),
    ("ERR invalid JSON", 400, "bad_request", ""),
    ("ERR could not perform this operation on a key that doesn't exist", 404, "not_found", "there is no such key"),
    ("ERR new objects must be created", 404, "not_found", "there is no such key: write the whole document first"),
    ("RESIDENCY ", 421, "residency", ""),
    ("CROSSSLOT ", 409, "cross_slot", ""),
    ("OOM command not allowed", 507, "maxmemory", ""),
    ("ERR unknown cursor", 410, "cursor_expired", "the cursor has expired, or the leader has changed: start again"),
    ("ERR EW.ONCE: this id belongs", 422, "idempotency_key_reused", "this Idempotency-Key belongs to another request"),
    ("ERR unknown command", 503, "unavailable", "the node that holds the key runs an older release: upgrade it"),
)
_FAULTS_OF_THE_NODE: Final = ("ERR stored data", "ERR can't read", "ERR the store", "ERR internal", "ERR the node")
_REPLY_TOO_LARGE: Final = "the reply is too large: ask for less at a time"
_BATCH_FAILURE: Final = re.compile(r"EXECABORT (command (\d+) failed.*)")


class ApiError(Exception):
    """A request that is answered with an error."""

    def __init__(self, status: int, code: str, message: str, *, retry: bool = False, **details: object) -> None:
        super().__init__(message)
        self.reply = error_reply(status, code, message, retry=retry, **details)


def bad_request(message: str) -> ApiError:
    """The error for a malformed request."""
    return ApiError(400, "bad_request", message)


def not_found(message: str) -> ApiError:
    """The error for something that does not exist."""
    return ApiError(404, "not_found", message)


def error_of(text: str) -> Exception:
    """The exception for the text of a command's error reply."""
    for start, status, code, message in _REPLIES:
        if text.startswith(start):
            return ApiError(status, code, message or text.partition(" ")[2])
    if text.endswith(_REPLY_TOO_LARGE):
        return ApiError(413, "reply_too_large", _REPLY_TOO_LARGE, outcome=_NOT_APPLIED)
    if found := _BATCH_FAILURE.match(text):
        return ApiError(409, "batch_failed", found[1], index=int(found[2]), outcome=_NOT_APPLIED)
    error = exception_of(text)
    if type(error) is errors.StorageError and text.startswith("ERR ") and not text.startswith(_FAULTS_OF_THE_NODE):
        return ApiError(409, "command_failed", text.partition(" ")[2])
    return error


def response_to(error: Exception) -> Reply:
    """The response for an exception. Raises it again if it is a defect."""
    message = str(error)
    match error:
        case ApiError():
            return error.reply
        case errors.Behind():
            return error_reply(504, "behind", message, retry=True, outcome=_NOT_APPLIED, origin=f"{error.origin:016x}")
        case errors.Stale():
            ages = {region: None if age == math.inf else round(age * 1000) for region, age in error.ages.items()}
            return error_reply(504, "stale", message, retry=True, outcome=_NOT_APPLIED, ages=ages)
        case ClockAhead():
            return error_reply(503, "clock_ahead", message, outcome=_NOT_APPLIED)
        case Overloaded():
            return error_reply(503, "overloaded", message, retry=True, outcome=_NOT_APPLIED)
        case errors.Unavailable():
            code = "recovering" if isinstance(error, errors.Recovering) else "too_few_replicas"
            counts = {"required": error.required, "alive": error.alive}
            return error_reply(503, code, message, retry=True, outcome=_NOT_APPLIED, **counts)
        case errors.ReadTimeout() | errors.WriteTimeout():
            writes = isinstance(error, errors.WriteTimeout)
            code, outcome = ("write_timeout", "unknown") if writes else ("read_timeout", _NOT_APPLIED)
            return error_reply(504, code, message, outcome=outcome, received=error.received, required=error.required)
    for kind, status, code in _PLAIN:
        if isinstance(error, kind):
            return error_reply(status, code, message)
    raise error
