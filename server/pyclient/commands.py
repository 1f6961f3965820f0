"""What can be asked of a server: every command as arguments, how its reply is read, and whether it may be repeated.

The methods of the clients and of pipelines are made from these functions, so that all have the same.
"""

import enum
import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, NamedTuple, TypedDict, Unpack

from everwrite.client.generated_retries import RETRIES, SEVERAL_KEYS
from everwrite.errors import ConfigError, Outcome, TooLargeError
from everwrite.types.coding import checked_bytes, nothing
from everwrite.util.choices import parse_choice
from everwrite.util.quantities import Duration, parse_duration, to_seconds

__all__ = [
    "WITH_ID",
    "Arg",
    "Command",
    "Options",
    "Quota",
    "Safety",
    "Sibling",
    "Siblings",
    "level_of",
    "possible_keys",
    "safety_of",
]

Arg = bytes | str | int | float

LEVELS: Final = ("ONE", "LOCAL_QUORUM", "GLOBAL_QUORUM", "ALL", "SERIAL")

# A node closes the connection of a request beyond these limits (resp/resp.pxd), which looks like an unknown outcome.
ARGUMENT_BYTES_MAX: Final = 64 << 20
REQUEST_BYTES_MAX: Final = 96 << 20
ARGUMENTS_MAX: Final = 1 << 20
# Stands for the words that give a request its id; they count toward the limits.
_ID_WORDS: Final = ("EW.ONCE", bytes(16))
_BUFFERS: Final = (bytes, bytearray, memoryview)


class Options(TypedDict, total=False):
    """What every call can be given beside its arguments."""

    timeout: Duration | None  # seconds for all of it: connecting, retries and the reply
    consistency: str | None  # the level: "ONE", "LOCAL_QUORUM", "ALL", "GLOBAL_QUORUM", "SERIAL"
    max_staleness: Duration | None  # of reads: seconds after which what other regions have written has to be seen


class Safety(enum.IntEnum):
    """What happens when a command is sent twice; of several commands, the greatest counts."""

    READ = 0  # nothing
    REPEATABLE = 1  # it could overwrite a later write: it is sent again with a request id, within its region
    ONCE = 2  # it would be applied twice: it is sent again with a request id, to the same node
    SINGLE = 3  # unknown: it is never sent again


WITH_ID: Final = Safety.REPEATABLE, Safety.ONCE


@dataclass(frozen=True, slots=True)
class Command[T]:
    """One command: its words (none: nothing needs to be asked), the reader of its reply, and the call's options."""

    args: tuple[Arg, ...]
    read: Callable[[Any], T]
    safety: Safety
    options: Options
    # The first page of a scan whose later pages are pinned to the node that answers, so it may go to any node.
    starts_scan: bool = False


# The commands on strings and on keys of any type. The other types declare theirs.
_TABLE: Final = {
    "read": """
        get mget strlen exists type ttl pttl expiretime pexpiretime dbsize memory
        ping echo info time command config ew.why ew.changes
    """,
    "repeatable": "del persist",
    "conditional": "set expire pexpire expireat pexpireat",
    "once": "getdel delifeq incr decr",
}
_RETRIES: Final = {name: retry for retry, names in _TABLE.items() for name in names.split()} | RETRIES
_SAFETY: Final = {name: Safety[retry.replace("conditional", "repeatable").upper()] for name, retry in _RETRIES.items()}
_OF_CONNECTIONS: Final = {
    b"AUTH": "give username= and password= to the client",
    b"EW.CONSISTENCY": "give consistency= to the call or to the client",
    b"EW.DEADLINE": "give timeout= to the call or to the client",
    b"EW.TOKEN": "make the call in a client.session()",
    b"HELLO": "the client sends HELLO when it connects",
    b"QUIT": "close the client instead",
    b"RESET": "the client manages the state of its connections",
    **dict.fromkeys((b"MULTI", b"WATCH"), "use EVAL, or a Redis client"),
    **dict.fromkeys((b"MONITOR", b"PSUBSCRIBE", b"SSUBSCRIBE", b"SUBSCRIBE"), "use a Redis client"),
}
# With one of these, what is told or done depends on what was there before.
_CONDITIONS: Final = frozenset(
    (b"NX", b"XX", b"GT", b"LT", b"GET", b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE", b"CH", b"INCR")
)
# Where the options begin: behind the key, or for the commands of `_TABLE` behind its value or time.
_CONDITIONAL: Final = {name: 2 if name in RETRIES else 3 for name, retry in _RETRIES.items() if retry == "conditional"}


def word(arg: Arg) -> bytes:
    """An argument as the bytes that are sent."""
    return arg if isinstance(arg, bytes) else str(arg).encode()


def safety_of(args: tuple[Arg, ...]) -> Safety:
    """Whether a command may be sent again after its connection broke.

    >>> from everwrite.client.commands import safety_of
    >>> safety_of(("SET", b"k", b"v")).name, safety_of(("SET", b"k", b"v", "NX")).name, safety_of(("INCR", "k")).name
    ('REPEATABLE', 'ONCE', 'ONCE')
    """
    name = word(args[0]).decode("utf-8", "replace").lower()
    if name in _CONDITIONAL and any(word(arg).upper() in _CONDITIONS for arg in args[_CONDITIONAL[name] :]):
        return Safety.ONCE
    if name == "del" and len(args) > 2:
        return Safety.SINGLE  # a request id covers one key
    return _SAFETY.get(name, Safety.SINGLE)


def possible_keys(args: tuple[Arg, ...]) -> tuple[Arg, ...]:
    """The arguments of a command that may be keys or key patterns."""
    name = word(args[0]).decode("utf-8", "replace").lower()
    if name in ("ew.fresh", "ew.once") and len(args) > 2:
        return possible_keys(args[2:])
    if name in ("ping", "echo", "info", "time", "command", "config"):
        return ()
    if name == "mset":
        return args[1::2]
    has_one_key = name in _SAFETY and name not in ("mget", "del", "exists", "memory", *SEVERAL_KEYS)
    return (args[1:2] if has_one_key else args[1:]) or (b"",)


def level_of(text: str | None) -> str | None:
    """A consistency level in the server's spelling. Raises ConfigError."""
    if text is None:
        return None
    try:
        return parse_choice(text, LEVELS)
    except ValueError:
        raise ConfigError(f"consistency={text!r}: expected one of {', '.join(LEVELS)}") from None


def _as_is(reply: Any) -> Any:
    return reply


def make_command[T](args: tuple[Arg, ...], read: Callable[[Any], T], options: Options) -> Command[T]:
    """A command from its words. Raises TooLargeError, and ValueError for `max_staleness` on a write."""
    safety, limit = safety_of(args), options.pop("max_staleness", None)
    if limit is not None:
        if safety is not Safety.READ:
            raise ValueError(f"max_staleness={limit!r} is for reads: {word(args[0]).decode()} isn't one")
        args = ("EW.FRESH", _milliseconds(limit, "max_staleness"), *args)
    _check_size((*_ID_WORDS, *args) if safety in WITH_ID else args)
    return Command(args, read, safety, options)


def _check_size(args: tuple[Arg, ...]) -> None:
    """Raise TooLargeError for a request that no node would read."""
    sizes = [len(arg) if isinstance(arg, _BUFFERS) else len(word(arg)) for arg in args]
    total = sum(sizes)
    if total <= ARGUMENT_BYTES_MAX and len(sizes) <= ARGUMENTS_MAX:
        return
    total += len(f"*{len(sizes)}\r\n") + sum(len(f"${size}\r\n\r\n") for size in sizes)
    if max(sizes) > ARGUMENT_BYTES_MAX:
        problem = f"a value has {max(sizes)} bytes, and the limit is {ARGUMENT_BYTES_MAX} (64 MiB)"
    elif len(sizes) > ARGUMENTS_MAX:
        problem = f"the command has {len(sizes)} arguments, and the limit is {ARGUMENTS_MAX}"
    elif total > REQUEST_BYTES_MAX:
        problem = f"the command has {total} bytes, and the limit is {REQUEST_BYTES_MAX} (96 MiB)"
    else:
        return
    error = TooLargeError(f"{problem}: nothing was sent; split it up")
    error.outcome = Outcome.NOT_APPLIED
    raise error


def answered[T](value: T, options: Options) -> Command[T]:
    """A command on nothing: no server needs to be asked."""
    return Command((), lambda reply: value, Safety.READ, options)


def _milliseconds(duration: Duration, name: str = "ttl") -> int:
    seconds = to_seconds(duration, name)
    if not 0 < seconds < math.inf:
        raise ValueError(f"{name}={duration!r}: expected seconds, more than 0")
    return math.ceil(seconds * 1000)


def execute(*args: Arg, **options: Unpack[Options]) -> Command[Any]:
    """Send any command, and return its reply: bytes, int, float, bool, None, list or dict.

    A command that this client doesn't know is never sent twice.
    """
    if not args:
        raise TypeError("execute: expected a command, as in execute('STRLEN', b'key')")
    if (advice := _OF_CONNECTIONS.get(word(args[0]).upper())) is not None:
        raise ValueError(f"execute: {args[0]!r} would change a connection that other calls use, too: {advice}")
    return make_command(args, _as_is, options)


def ping(**options: Unpack[Options]) -> Command[None]:
    """Ask a node whether it answers."""
    return make_command(("PING",), nothing, options)


# -- registers, and keys of any type --------------------------------------------------------------


def get(key: bytes, default: bytes | None = None, /, **options: Unpack[Options]) -> Command[bytes | None]:
    """The value of a register or counter; `default` when the key doesn't exist. Raises WrongTypeError."""
    return make_command(("GET", checked_bytes(key)), lambda reply: default if reply is None else reply, options)


def put(key: bytes, value: bytes, *, ttl: Duration | None = None, **options: Unpack[Options]) -> Command[None]:
    """Write a register that expires after `ttl` seconds (None: never)."""
    expiry: tuple[Arg, ...] = () if ttl is None else ("PX", _milliseconds(ttl))
    return make_command(("SET", checked_bytes(key), checked_bytes(value), *expiry), nothing, options)


def compare_and_set(
    key: bytes, expected: bytes | None, new: bytes | None, *, ttl: Duration | None = None, **options: Unpack[Options]
) -> Command[bool]:
    """Write a register if it holds what is expected; whether it did. None: nothing is there, or shall be.

    At the level SERIAL, whatever the client's is: of several that expect the same, in all regions, one succeeds. Raises
    WriteTimeout when the outcome is unknown.
    """
    for each in (key, *(each for each in (expected, new) if each is not None)):
        checked_bytes(each)
    if (level := level_of(options.get("consistency"))) not in (None, "SERIAL"):
        raise ValueError(f"compare_and_set: its level is SERIAL; consistency={level!r} would let several succeed")
    options["consistency"] = "SERIAL"
    if new is None:
        if ttl is not None:
            raise ValueError("compare_and_set: ttl cannot be given when new is None (a delete)")
        if expected is None:
            raise ValueError("compare_and_set: expected and new are both None, which changes nothing")
        return make_command(("DELIFEQ", key, expected), bool, options)
    expiry: tuple[Arg, ...] = () if ttl is None else ("PX", _milliseconds(ttl))
    condition: tuple[Arg, ...] = ("NX",) if expected is None else ("IFEQ", expected)
    return make_command(("SET", key, new, *expiry, *condition), lambda reply: reply is not None, options)


def delete(key: bytes, /, **options: Unpack[Options]) -> Command[bool]:
    """Delete a key of any type; whether it existed."""
    return make_command(("DEL", checked_bytes(key)), bool, options)


def pop(key: bytes, default: bytes | None = None, /, **options: Unpack[Options]) -> Command[bytes | None]:
    """Delete a register and return its value; `default` when the key doesn't exist. Raises WrongTypeError."""
    return make_command(("GETDEL", checked_bytes(key)), lambda reply: default if reply is None else reply, options)


def exists(key: bytes, /, **options: Unpack[Options]) -> Command[bool]:
    """Whether the key exists, of whatever type."""
    return make_command(("EXISTS", checked_bytes(key)), bool, options)


def get_many(keys: Iterable[bytes], /, **options: Unpack[Options]) -> Command[list[bytes | None]]:
    """The values of several keys; None for one that doesn't exist or holds another type."""
    names = [*map(checked_bytes, keys)]
    return make_command(("MGET", *names), list, options) if names else answered([], options)


def put_many(
    pairs: Mapping[bytes, bytes] | Iterable[tuple[bytes, bytes]], /, **options: Unpack[Options]
) -> Command[None]:
    """Write several registers as one update."""
    items = pairs.items() if isinstance(pairs, Mapping) else pairs
    words = [checked_bytes(each) for pair in items for each in pair]
    return make_command(("MSET", *words), nothing, options) if words else answered(None, options)


def delete_many(keys: Iterable[bytes], /, **options: Unpack[Options]) -> Command[int]:
    """Delete keys of any type as one update; how many existed."""
    names = [*map(checked_bytes, keys)]
    return make_command(("DEL", *names), int, options) if names else answered(0, options)


def expire(key: bytes, ttl: Duration, /, **options: Unpack[Options]) -> Command[bool]:
    """Let a key of any type expire after `ttl` seconds; whether it exists."""
    return make_command(("PEXPIRE", checked_bytes(key), _milliseconds(ttl)), bool, options)


def persist(key: bytes, /, **options: Unpack[Options]) -> Command[bool]:
    """Take a key's deadline away; whether it had one."""
    return make_command(("PERSIST", checked_bytes(key)), bool, options)


def ttl(key: bytes, /, **options: Unpack[Options]) -> Command[float | None]:
    """Seconds until a key expires; None when it has no deadline. Raises KeyError when it doesn't exist."""

    def read(reply: int) -> float | None:
        if reply == -2:
            raise KeyError(key)
        return None if reply < 0 else reply / 1000

    return make_command(("PTTL", checked_bytes(key)), read, options)


def why(key: bytes, /, **options: Unpack[Options]) -> Command[dict[bytes, Any]]:
    """What the key shows and why: which write, of which region, won over what (`EW.WHY`)."""
    return make_command(("EW.WHY", checked_bytes(key)), dict, options)


# -- concurrent values ----------------------------------------------------------------------------


class Sibling(NamedTuple):
    """One of the values of a key that were written concurrently: in which region, by which node, and when (Unix ms)."""

    value: bytes
    region: str
    node: str
    at_ms: int


class Siblings(NamedTuple):
    """All values that are left of a key, oldest first, and the context for a write that has seen them."""

    values: tuple[Sibling, ...]
    context: bytes


def siblings(key: bytes, /, **options: Unpack[Options]) -> Command[Siblings]:
    """Every value of a key of a bucket with the policy `siblings`; none when it doesn't exist."""

    def read(reply: Any) -> Siblings:
        if reply is None:
            return Siblings((), b"")
        values = (
            Sibling(each[b"value"], (each[b"region"] or b"").decode(), (each[b"node"] or b"").decode(), each[b"at_ms"])
            for each in reply[b"values"]
        )
        return Siblings(tuple(values), reply[b"context"])

    return make_command(("EW.SIBLINGS", checked_bytes(key)), read, options)


def resolve(key: bytes, value: bytes, context: bytes, /, **options: Unpack[Options]) -> Command[None]:
    """Write a value in the place of those that a context of `siblings` has seen, and of no others."""
    return make_command(
        ("EW.RESOLVE", checked_bytes(key), checked_bytes(context), checked_bytes(value)), nothing, options
    )


class Quota(NamedTuple):
    """Whether so much may be taken; how much is left at the node that was asked; and seconds until all is there
    again."""

    granted: bool
    left: int
    resets_in: float


def quota(key: bytes, limit: int, seconds: Duration, /, amount: int = 1, **options: Unpack[Options]) -> Command[Quota]:
    """Take from a limit that all regions share, and that is there again every so many seconds."""
    if isinstance(seconds, str | timedelta):
        try:
            seconds = parse_duration(seconds, "seconds")
        except ValueError as error:
            raise ValueError(f"quota: the window {seconds!r} {error}") from None
    return make_command(
        ("EW.QUOTA", checked_bytes(key), limit, seconds, amount),
        lambda reply: Quota(reply[0] == 1, reply[1], reply[2] / 1000),
        options,
    )


def scan_page(cursor: int, match: bytes, count: int, **options: Unpack[Options]) -> Command[tuple[int, list[bytes]]]:
    """One page of SCAN: the cursor of the next (0: none), and keys. A cursor belongs to the node that gave it."""
    return Command(
        ("SCAN", cursor, "MATCH", match, "COUNT", count),
        lambda reply: (int(reply[0]), list(reply[1])),
        Safety.READ,
        options,
        starts_scan=not cursor,
    )


def escape_pattern(prefix: bytes) -> bytes:
    """A pattern that matches what begins with `prefix`."""
    return re.sub(rb"[*?[\]\\]", rb"\\\g<0>", prefix) + b"*"
