"""Every exception that Everwrite raises, in one tree.

Each message names what was wrong, where, and what to do about it.
"""

import enum
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Self

__all__ = [
    "AuthenticationError",
    "BackupError",
    "Behind",
    "ClockDriftError",
    "ClosedError",
    "ConfigError",
    "ConnectionLostError",
    "CorruptionError",
    "CursorError",
    "CursorExpiredError",
    "DeadlineError",
    "EverwriteError",
    "FormatError",
    "GapError",
    "InsufficientRightsError",
    "JsonError",
    "LabError",
    "LocalProtocolError",
    "LockedError",
    "LogCutError",
    "NotAnIntegerError",
    "NotRunningError",
    "Outcome",
    "OverflowError",
    "PeerError",
    "PortInUseError",
    "ProtocolError",
    "ReadOnlyError",
    "ReadTimeout",
    "Recovering",
    "ServerError",
    "SiblingsError",
    "StorageError",
    "TokenError",
    "TooLargeError",
    "TooManySiblingsError",
    "Unavailable",
    "UnreachableError",
    "VersionError",
    "WriteTimeout",
    "WrongTypeError",
    "first_of",
    "newer_format",
    "shown_key",
    "translating",
]


class Outcome(enum.Enum):
    """What is known of a write that a server was asked for and that ended in an error."""

    NOT_APPLIED = "not applied"
    UNKNOWN = "unknown"


class EverwriteError(Exception):
    """The root of the tree.

    Attributes, set where a client of a server raises: `outcome` (whether the request may have been applied
    all the same; a read is never applied) and `address` ("host:port" of the node that was asked last).
    """

    outcome: Outcome | None = None
    address: str | None = None


class ConfigError(EverwriteError, ValueError):
    """A setting, flag or configuration file is wrong; the message names file, key, value and what is allowed."""


class VersionError(ConfigError):
    """The configuration of all regions isn't of the version that was expected; nothing was changed."""


class StorageError(EverwriteError, OSError):
    """The file system refused an operation. After a failed sync the handle stays failed for good."""

    _failed_read = False  # a failed write or sync can have the same errno


class ReadOnlyError(StorageError):
    """Writes are refused, nothing of this one was applied, and reads go on: the disk is full, or this is a snapshot.

    With a full disk, writes work again by themselves once there is space. The same holds while the process is out of
    file descriptors; `errno` is EMFILE or ENFILE then.
    """


class CorruptionError(StorageError):
    """Stored bytes don't match their checksum or contradict each other.

    Attributes: `path` (the file) and `offset` (in bytes, of the damage).
    """

    def __init__(self, message: str, *, path: str = "", offset: int = 0) -> None:
        super().__init__(message)
        self.path = path
        self.offset = offset


class FormatError(StorageError):
    """A file is of a format version that this release doesn't know; it was left untouched."""


class LockedError(StorageError):
    """Another process (or another handle of this one) has the store open; the message says which."""


class BackupError(StorageError):
    """A backup or restore can't be done here: the target is there already, or the source isn't a backup."""


class ClosedError(EverwriteError, ValueError):
    """The handle was closed."""


class WrongTypeError(EverwriteError, TypeError):
    """The key holds another type than the operation needs."""


class SiblingsError(WrongTypeError):
    """A key of a bucket that keeps siblings has several values, where one was wanted."""


class TooManySiblingsError(EverwriteError, ValueError):
    """A write would add to more siblings than are let stand. Nothing was changed."""


class NotAnIntegerError(EverwriteError, ValueError):
    """The value isn't a 64-bit integer, so that it can't be incremented."""


class OverflowError(EverwriteError, ArithmeticError):
    """The result would leave the range of a signed 64-bit integer."""


class InsufficientRightsError(EverwriteError, ArithmeticError):
    """A bounded counter can't give away what this store holds no rights to; nothing has changed.

    Attributes: `requested` and `held` (amounts: what was asked for, and what this store could give),
    `elsewhere` (origin -> amount: where the rest lies, as far as this store knows).
    """

    def __init__(
        self, message: str, *, requested: int = 0, held: int = 0, elsewhere: dict[int, int] | None = None
    ) -> None:
        super().__init__(message)
        self.requested = requested
        self.held = held
        self.elsewhere = elsewhere or {}


class TooLargeError(EverwriteError, ValueError):
    """A key, value or batch is over its size limit."""


class JsonError(EverwriteError, ValueError):
    """A JSON text or path is invalid, or the document does not allow the operation; nothing was changed."""


class ProtocolError(EverwriteError, ValueError):
    """A batch, frame or message can't be decoded; nothing of it was applied."""


class GapError(EverwriteError):
    """A batch starts beyond what this store holds; nothing of it was applied.

    Attributes: `origin` (int), `held` and `required` (timestamps): the updates of `origin`
    in the range (`held`, `required`] are missing.
    """

    def __init__(self, origin: int, held: int, required: int) -> None:
        super().__init__(
            f"the batch builds on updates of origin {origin:#018x} up to {required}, but this store "
            f"holds them only up to {held}: apply the batches of the range ({held}, {required}] first"
        )
        self.origin = origin
        self.held = held
        self.required = required


class ClockDriftError(EverwriteError):
    """A timestamp is further ahead of this node's clock than `max_clock_drift` allows; it was not merged."""


class LogCutError(EverwriteError):
    """The log no longer reaches back to where the reader stands; a full resync is needed."""


class CursorExpiredError(LogCutError):
    """The log no longer has all changes behind a change feed's cursor; only a new snapshot can close the gap."""


class CursorError(EverwriteError, ValueError):
    """A change feed's cursor is damaged, or of another cluster or a later release."""


class PeerError(EverwriteError):
    """A peer broke the protocol, is of another cluster, or may not connect; the message says who and why.

    Attribute: `cause`, a short fixed name that statistics count by.
    """

    def __init__(self, message: str, *, cause: str = "protocol") -> None:
        super().__init__(message)
        self.cause = cause


class LocalProtocolError(EverwriteError, RuntimeError):
    """This node tried what the state of its session doesn't allow: a defect here, not the peer's."""


class PortInUseError(EverwriteError):
    """Another process listens on a port that is needed; the message names the port and the setting."""


class UnreachableError(EverwriteError, ConnectionError):
    """None of a client's addresses could be connected to; nothing was applied."""


class ConnectionLostError(EverwriteError, ConnectionError):
    """The connection ended before the reply, and the request may not be sent again; `outcome` says what is known."""


class DeadlineError(EverwriteError, TimeoutError):
    """A client's `timeout` was over before the reply; `outcome` says what is known."""


class AuthenticationError(EverwriteError, PermissionError):
    """The server wants a user name and password, or refused those that the client has."""


class ServerError(EverwriteError):
    """A server refused a command for a reason that has no class of its own.

    Attribute: `code`, the first word of the error reply ("ERR", "LOADING", "NOPROTO", ...).
    """

    def __init__(self, message: str, *, code: str = "ERR") -> None:
        super().__init__(message)
        self.code = code


class Unavailable(EverwriteError):
    """Too few replicas are alive for the consistency level; nothing was applied.

    Attributes: `required` and `alive` (numbers of replicas). Try again later, or at a lower level.
    """

    def __init__(self, message: str, *, required: int = 0, alive: int = 0) -> None:
        super().__init__(message)
        self.required = required
        self.alive = alive

    @classmethod
    def counted(cls, message: str, required: int = 1, alive: int = 0) -> Self:
        """The error with its counts also at the end of the message, where clients read them."""
        return cls(f"{message} (required {required}, alive {alive})", required=required, alive=alive)


class Recovering(Unavailable):
    """This node may lack what it once acknowledged, and takes no part until it has caught up; nothing was applied.

    Attributes as those of `Unavailable`. Ask another node of the region.
    """


class _QuorumTimeout(EverwriteError, TimeoutError):
    def __init__(self, message: str, *, received: int = 0, required: int = 0) -> None:
        super().__init__(message)
        self.received = received
        self.required = required

    @classmethod
    def counted(cls, message: str, received: int = 0, required: int = 1) -> Self:
        """The error with its counts also at the end of the message, where clients read them."""
        return cls(f"{message} (received {received}, required {required})", received=received, required=required)


class WriteTimeout(_QuorumTimeout):
    """Too few replicas acknowledged a write in time: it is applied on some, and may reach the others later.

    Attributes: `received` and `required` (numbers of replicas).
    """


class ReadTimeout(_QuorumTimeout):
    """Too few replicas told in time what they hold of the keys; nothing was applied.

    Attributes: `received` and `required` (numbers of replicas).
    """


class Behind(EverwriteError, TimeoutError):
    """A node lacks what a session has seen elsewhere, and didn't get it in time; nothing was applied.

    Attributes: `origin` whose log hasn't come far enough, the timestamp `wanted`, and that `held`. Ask another node, or
    again later.
    """

    def __init__(self, message: str, *, origin: int = 0, wanted: int = 0, held: int = 0) -> None:
        super().__init__(message)
        self.origin = origin
        self.wanted = wanted
        self.held = held


class Stale(EverwriteError, TimeoutError):
    """A node holds less of what was written in other regions than a read with a bound allows; nothing was done.

    Attributes: `ages`, by region, in seconds: what was written there longer ago than that is here. Ask another region,
    or again later.
    """

    def __init__(self, message: str, *, ages: Mapping[str, float] | None = None) -> None:
        super().__init__(message)
        self.ages = dict(ages or {})


class LockLostError(EverwriteError):
    """A lock was over before its holder let it go or extended it: others may have had it since."""


class TokenError(EverwriteError, ValueError):
    """A session token that is none, was damaged, or is of another version."""


class ExpelledError(EverwriteError):
    """This node's region was expelled from the cluster while it was away: its store can't be merged any more."""


class StaleStoreError(EverwriteError):
    """This node's data directory is an older copy of itself, put back in its place: others know more of its writes."""


class RolledBackError(StaleStoreError):
    """Peers know a later run of this node's store. The node goes on once its store has been opened again."""


class LabError(EverwriteError):
    """The lab can't do what was asked; nothing was changed."""


class NotRunningError(LabError):
    """No lab runs on the folder."""


KEY_SHOWN = 64


def shown_key(key: bytes, size: int | None = None) -> str:
    """A key as text for a message, shortened when it is long. `size`: how many bytes it has, if `key` is its start."""
    size = len(key) if size is None else size
    quoted = repr(bytes(key[:KEY_SHOWN])).removeprefix("b")
    return quoted if size <= KEY_SHOWN else f"{quoted}... ({size:,} bytes)"


def newer_format(where: object, what: str) -> FormatError:
    """The error for intact data of a newer release. `where` names its file, and `what` the part that is unknown."""
    return FormatError(f"{where}: {what} is unknown here: a newer release wrote it; use that release or a later one")


def first_of(group: BaseExceptionGroup[EverwriteError]) -> EverwriteError:
    """The first error in a group, as nurseries raise them: for those who can tell only one."""
    inner = group.exceptions[0]
    return first_of(inner) if isinstance(inner, BaseExceptionGroup) else inner


@contextmanager
def translating(
    caught: type[Exception] | tuple[type[Exception], ...], raised: Callable[[str], Exception], prefix: str = ""
) -> Iterator[None]:
    """Replace a `caught` error by `raised`, with the same message after `prefix`."""
    try:
        yield
    except caught as error:
        raise raised(f"{prefix}{error}") from None
