"""`Row`, the definition of a command, from which dispatch, routing, ACLs, COMMAND and the reference derive."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.events import EventRule
    from everwrite.server.commands.handlers.merges import Merge
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["TTL_OPTIONS", "KeySpec", "Native", "Row", "key", "key_after", "key_count", "key_range", "keys_after"]

# A part of the syntax of several commands.
TTL_OPTIONS: Final = "EX seconds|PX milliseconds|EXAT unix-seconds|PXAT unix-milliseconds"

# Flags that COMMAND does not show, because Redis does not have them.
OWN_FLAGS = {
    # Execution and routing
    "atomic": "The handler's changes are logged as one group.",
    "routed": "It may use keys that it does not name. Without keys it runs where the empty key would.",
    "everywhere": "Its reply waits for all live members.",
    "internal": "Nodes send it to each other, and restricted users may not.",
    "wraps": "Another command begins at its third word.",
    "serial": "It can run at SERIAL, on one key.",
    "overwrites": "Each key is followed by its new value, and only options can make it read the old one.",
    "resolves": "It replaces the siblings that the context in its third word covers, so it frees space.",
    "cacheable": "Its reply depends only on the state of its keys.",
    "listing": "It lists or counts the keys of all partitions.",
    "sweeps": "It visits every key, and so runs in steps if there are many.",
    "stored_keys": "It names its keys in stored form wherever it comes from: they may be of several databases.",
    "flush": "It deletes whole databases.",
    "script_body": "Its second word is a script.",
    "script_sha": "Its second word is the SHA-1 of a script.",
    "function_call": "Its second word is the name of a function.",
    "no_touch": "Eviction does not count it as a use of its keys.",
    "quiet_at_zero": "With the reply 0 it has no keyspace event, even if it has written a new dot.",
    # Connections
    "on_sentinel": "The Sentinel port accepts it.",
    "no_pause": "CLIENT PAUSE lets it pass: logins have a time limit, and Sentinel clients must find the leader.",
    "subscription": "It subscribes or unsubscribes, with one confirmation for each channel.",
    "unsubscribes": "It ends all subscriptions, so a RESP2 subscriber may send it.",
    # Access control
    "reads_with_get": "It reads its key only with the option GET.",
    "reads_patterns": "With BY or GET it reads keys that it does not name.",
    "shows_all": "It shows values of any key.",
    "all_databases": "It concerns every database.",
    "names_databases": "The numbers after its keys are databases.",
    "one_channel": "Its first argument is a channel.",
    "channels": "Its arguments are channels.",
    "channel_patterns": "Its arguments are channel patterns.",
    "audit": "The audit log records it like an `admin` command.",
    "no_audit": "An `admin` command that changes nothing.",
    "audit_subject": "The audit log also records its third word.",
}


class KeySpec(NamedTuple):
    """Where some of a command's keys are, as in Redis's key specifications.

    The keys begin at argument `start` or, with a `keyword`, after its first occurrence from there on. If `counted`,
    the argument at that place is the number of keys that follow. Otherwise `last` is the offset of the last key, or,
    if negative, its position from the end; with a `limit`, the keys are that fraction of the remaining arguments.
    """

    flags: str
    start: int
    last: int = 0
    step: int = 1
    limit: int = 0
    keyword: str = ""
    counted: bool = False


def key(index: int, flags: str) -> KeySpec:
    """One key at a fixed position. `flags` are Redis's, such as "RO access" or "RW insert"."""
    return KeySpec(flags, index)


def key_range(first: int, last: int, step: int, flags: str) -> KeySpec:
    """Every `step`-th argument from position `first` to position `last` (negative: from the end)."""
    return KeySpec(flags, first, last - first if last >= 0 else last, step)


def key_count(index: int, flags: str, step: int = 1) -> KeySpec:
    """The keys that follow a `numkeys` argument at position `index`, as every `step`-th argument."""
    return KeySpec(flags, index, step=step, counted=True)


def key_after(keyword: str, start: int, flags: str) -> KeySpec:
    """The key that follows `keyword`, which is searched from position `start`."""
    return KeySpec(flags, start, keyword=keyword)


def keys_after(keyword: str, start: int, flags: str, limit: int = 0) -> KeySpec:
    """The arguments that follow `keyword`; with `limit=2`, their first half."""
    return KeySpec(flags, start, -1, limit=limit, keyword=keyword)


class Native(NamedTuple):
    """A handler `cdef void run_NAME(Store store, Call* call) noexcept nogil`; see `resp/dispatch.pxd`.

    `module` is the name of a .pyx file in `handlers/` or `types/`, or else an import name. `function` defaults to
    `run_<command>`, with `_` for punctuation. The build declares and exports it.
    """

    module: str
    function: str = ""


class Row:
    """One command, or a subcommand named "container|subcommand".

    Args:
        name: In lower case.
        arity: The number of words, with the name; negative: at least so many.
        flags: Redis's command flags and `OWN_FLAGS`, separated by blanks.
        categories: ACL categories; those that follow from the flags are added.
        since: The version of Redis, or for an extension of Everwrite, that introduced it.
        summary: One line.
        syntax: The arguments, for COMMAND DOCS. Upper case is literal. `[a]` is optional, `(a b)` a group, `a|b` a
            choice within brackets, and `a...` may be repeated. `command_arguments.py` gives a type to each name.
        keys: At most three key specifications.
        run: The handler, which runs under the store's lock at the node of its keys: `Native`, or a Python function.
            None: the client's node answers, with the function that `Control.add` has registered for the name.
        shortcut: Runs in place of a Python handler, and calls `run_python` for all but the common forms.
        merge: What concurrent writes in different regions give. Required for writes; see `merges.py`.
        differs: How the command deliberately differs from Redis.
        split: How the replies combine if its keys may run at different nodes. None: they must run in one place.
        event: The name of its keyspace event, by default its own. Empty: it has none. A function returns the
            events of an irregular command; see `events.py`.
        sent_as: The client's command that an internal one stands for.
        commands_at: The position of an argument that holds encoded commands; those of a transaction are in RESP.
    """

    def __init__(
        self,
        name: str,
        arity: int,
        flags: str,
        categories: str,
        since: str,
        summary: str,
        *,
        syntax: str = "",
        keys: tuple[KeySpec, ...] = (),
        run: Native | Callable[[StoreCall], object] | None = None,
        shortcut: Native | None = None,
        merge: Merge | None = None,
        differs: str = "",
        split: Literal["in_order", "sum", "all_ok"] | None = None,
        event: str | EventRule | None = None,
        sent_as: str = "",
        commands_at: int = 0,
    ) -> None:
        self.name = name
        self.arity = arity
        self.flags = tuple(flags.split())
        self.since = since
        self.summary = summary
        self.syntax = syntax
        self.keys = keys
        self.run = run
        self.shortcut = shortcut
        self.merge = merge
        self.differs = differs
        self.split = split
        self.event = name.replace("|", "-") if event is None else event
        self.sent_as = sent_as or name
        self.commands_at = commands_at
        implied = {"readonly": "@read", "write": "@write", "admin": "@admin @dangerous", "blocking": "@blocking"}
        if "@scripting" in categories:
            del implied["readonly"]  # as in Redis, +@read must not let a user run scripts
        derived = " ".join(implied[flag] for flag in self.flags if flag in implied)
        speed = "@fast" if "fast" in self.flags else "@slow"
        self.categories = tuple(dict.fromkeys(f"{categories} {derived} {speed}".split()))

    def __repr__(self) -> str:
        return f"<Row {self.name}>"

    @property
    def unsupported(self) -> bool:
        """Whether it only answers that it is not supported, as its summary then says."""
        return self.summary.startswith("Not supported")

    @property
    def writes(self) -> bool:
        """Whether it may change the store."""
        return "write" in self.flags or ("may_replicate" in self.flags and self.keyed)

    @property
    def keyed(self) -> bool:
        """Whether it is routed by its keys."""
        return bool(self.keys) or "routed" in self.flags

    @property
    def uses_database(self) -> bool:
        """Whether it needs access to the selected database."""
        on_data = not {"readonly", "write"}.isdisjoint(self.flags)
        return bool(self.keys) or (on_data and "names_databases" not in self.flags)

    @property
    def may_create(self) -> bool:
        """Whether it may create a key, if it writes. Commands with a target do so without `denyoom`."""
        return "denyoom" in self.flags or len(self.keys) > 1

    @property
    def encloses(self) -> bool:
        """Whether its arguments contain other commands."""
        return "wraps" in self.flags or self.commands_at > 0

    @property
    def is_leaf(self) -> bool:
        """Whether it acts on keys itself, rather than by running the commands of a client."""
        wraps = self.encloses or bool({"@scripting", "@transaction"} & {*self.categories})
        return self.run is not None and self.keyed and not wraps

    @property
    def atomic(self) -> bool:
        """Whether the dispatcher wraps its handler in an atomic group."""
        return "atomic" in self.flags or (self.writes and callable(self.run))

    @property
    def movable_keys(self) -> bool:
        """Whether the positions of its keys depend on its arguments."""
        return any(spec.keyword or spec.counted for spec in self.keys)

    @property
    def key_range(self) -> tuple[int, int, int]:
        """The first and last position and the step of the keys at fixed positions, as COMMAND INFO has them."""
        fixed = [spec for spec in self.keys if not (spec.keyword or spec.counted)]
        if not fixed:
            return 0, 0, 0
        final = fixed[-1]
        return fixed[0].start, final.last if final.last < 0 else final.start + final.last, final.step

    def accepts(self, count: int) -> bool:
        """Whether a command of `count` words fits the arity."""
        return count == self.arity if self.arity > 0 else count >= -self.arity
