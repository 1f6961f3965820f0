"""CONFIG: a node's parameters under Redis's names. Only changes of cluster settings outlast a restart."""

import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.errors import EverwriteError, Unavailable, WriteTimeout
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, shown, word
from everwrite.server.commands.resp.glob import matches
from everwrite.server.commands.resp.resp import Error

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host

__all__ = ["ChangeSettings", "ClusterParameter", "Parameters", "parse_number"]

INT_MAX: Final = (1 << 31) - 1
LONG_MAX: Final = (1 << 63) - 1
UNITS: Final = {"": 1, "b": 1, "k": 10**3, "kb": 1 << 10, "m": 10**6, "mb": 1 << 20, "g": 10**9, "gb": 1 << 30}


def parse_number(text: str, least: int = 0, most: int = LONG_MAX, *, memory: bool = False) -> int:
    """Parse a parameter's integer; with `memory` it may have a unit such as "kb". Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,19})([a-z]*)" if memory else r"(0|-?[1-9][0-9]{0,18})()", text.lower())
    if found is None or found[2] not in UNITS:
        raise ValueError("argument must be a memory value" if memory else "argument couldn't be parsed into an integer")
    value = int(found[1]) * UNITS[found[2]]
    if not least <= value <= most:
        raise ValueError(f"argument must be between {least} and {most} inclusive")
    return value


def _number(least: int = 0, most: int = LONG_MAX, *, memory: bool = False) -> Callable[[str], str]:
    return lambda text: str(parse_number(text, least, most, memory=memory))


def _yes_or_no(text: str) -> str:
    if text.lower() not in ("yes", "no"):
        raise ValueError("argument must be 'yes' or 'no'")
    return text.lower()


# These tune Redis's internals. They are stored and have no effect: the default, and the parser, by name.
INERT: Final[dict[str, tuple[str, Callable[[str], str]]]] = {
    "hash-max-listpack-entries": ("512", _number()),
    "hash-max-listpack-value": ("64", _number(memory=True)),
    "list-max-listpack-size": ("-2", _number(-INT_MAX - 1, INT_MAX)),
    "list-compress-depth": ("0", _number(0, INT_MAX)),
    "set-max-intset-entries": ("512", _number()),
    "set-max-listpack-entries": ("128", _number()),
    "set-max-listpack-value": ("64", _number()),
    "zset-max-listpack-entries": ("128", _number()),
    "zset-max-listpack-value": ("64", _number(memory=True)),
    "hll-sparse-max-bytes": ("3000", _number(memory=True)),
    "stream-node-max-bytes": ("4096", _number(memory=True)),
    "stream-node-max-entries": ("100", _number()),
    "hz": ("10", _number(0, INT_MAX)),
    "activedefrag": ("no", _yes_or_no),
    "activerehashing": ("yes", _yes_or_no),
    "active-expire-effort": ("1", _number(1, 10)),
    "maxmemory-samples": ("5", _number(1, 64)),
    "maxmemory-eviction-tenacity": ("10", _number(0, 100)),
    "min-replicas-max-lag": ("10", _number(0, INT_MAX)),
    "lazyfree-lazy-eviction": ("no", _yes_or_no),
    "lazyfree-lazy-expire": ("no", _yes_or_no),
    "lazyfree-lazy-server-del": ("no", _yes_or_no),
    "lazyfree-lazy-user-del": ("no", _yes_or_no),
    "lazyfree-lazy-user-flush": ("no", _yes_or_no),
}
# The names before Redis 7, and Valkey's.
ALIASES: Final = {
    name.replace("listpack", "ziplist"): name for name in INERT if "listpack" in name and not name.startswith("set")
} | {
    "lua-time-limit": "busy-reply-threshold",
    "min-slaves-to-write": "min-replicas-to-write",
    "min-slaves-max-lag": "min-replicas-max-lag",
    "commandlog-execution-slower-than": "slowlog-log-slower-than",
    "commandlog-slow-execution-max-len": "slowlog-max-len",
}
APPENDFSYNC: Final = {"always": "always", "interval": "everysec", "os": "no"}


class Parameter(NamedTuple):
    get: Callable[[], str]
    set: Callable[[str], object]


ChangeSettings = Callable[[Mapping[str, str | None]], Awaitable[object]]


class ClusterParameter(NamedTuple):
    """A cluster setting as a parameter. `get` gives an empty text if it is unset, and CONFIG GET omits it then.

    `parse` gives the setting's value, or None to remove it, and raises ValueError with the reason for a bad one.
    `change` sets such values in the whole cluster, by path, and raises `EverwriteError`.
    """

    path: str
    get: Callable[[], str]
    parse: Callable[[str], str | None]
    change: ChangeSettings


class Parameters:
    """The registry behind CONFIG GET and CONFIG SET.

    Attributes:
        cluster: The parameters that are cluster settings, by name.
    """

    def __init__(self, host: Host) -> None:
        self.cluster: dict[str, ClusterParameter] = {}
        self._host = host
        self._parameters: dict[str, Parameter] = {}
        for name, (default, parse) in INERT.items():
            self._add_inert(name, default, parse)
        self.add("appendfsync", lambda: APPENDFSYNC[host.config.durability], why="it follows the setting durability")
        self.add("port", lambda: str(host.config.redis_port), why="it follows the node's settings")
        self.add("maxclients", lambda: str(host.frontend.statistics()["clients_max"]))
        self.add("appendonly", lambda: "yes", why="Everwrite always writes its log")
        self.add("save", lambda: "", why="Everwrite writes no snapshots; use 'everwrite backup'")
        self.add("unixsocket", lambda: str(host.config.redis_socket or ""), why="it follows the setting redis_socket")
        self.add("requirepass", lambda: "", why="use the setting password_file, or ACL SETUSER")
        self.add("cluster-enabled", lambda: "yes" if host.config.redis_cluster else "no", why="set redis_cluster")
        self.add("min-replicas-to-write", lambda: "0", why="the consistency level says which replicas a write needs")
        self.add("databases", lambda: "16")
        self.add("proto-max-bulk-len", lambda: str(64 << 20))
        self.add(
            "busy-reply-threshold",
            lambda: str(host.frontend.scripts.busy_threshold_ms),
            lambda text: setattr(host.frontend.scripts, "busy_threshold_ms", parse_number(text)),
        )

    def add(
        self,
        name: str,
        get: Callable[[], str],
        set: Callable[[str], object] | None = None,
        *,
        why: str = "it is fixed in Everwrite",
    ) -> None:
        """Register a parameter.

        `set` raises ValueError with the reason for a bad value; it also gets the old value back when another parameter
        of the same CONFIG SET fails. Without `set`, only the current value is accepted, and the error says `why`.
        """

        def keep(text: str) -> None:
            if text.lower() != get().lower():
                raise ValueError(f"can't set immutable config: {why}")

        self._parameters[name] = Parameter(get, set or keep)

    def _add_inert(self, name: str, default: str, parse: Callable[[str], str]) -> None:
        value = default

        def store(text: str) -> None:
            nonlocal value
            value = parse(text)

        self.add(name, lambda: value, store)

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {"config|get": self._get, "config|set": self._set}

    def _get(self, client: Client, args: list[bytes]) -> object:
        patterns = {pattern.lower() for pattern in args[2:]}
        known = {name: each.get for name, each in self._parameters.items()}
        known |= {name: each.get for name, each in self.cluster.items() if each.get()}
        return {
            name: known[ALIASES.get(name, name)]()
            for name in sorted([*known, *(alias for alias in ALIASES if ALIASES[alias] in known)])
            if any(matches(pattern, name.encode()) for pattern in patterns)
        }

    def _set(self, client: Client, args: list[bytes]) -> object:
        if len(args) % 2:
            return SYNTAX
        changes: dict[str, tuple[bytes, str]] = {}
        for given, value in zip(args[2::2], args[3::2], strict=True):
            name = ALIASES.get(word(given), word(given))
            if name not in self._parameters and name not in self.cluster:
                return Error(f"ERR Unknown option or number of arguments for CONFIG SET - '{shown(given)}'")
            if name in changes:
                raise _failed(given, "duplicate parameter")
            changes[name] = given, value.decode("utf-8", "replace")
        undo: list[tuple[Parameter, str]] = []
        settings: dict[str, str | None] = {}
        for name, (given, text) in changes.items():
            try:
                if name in self.cluster:
                    settings[name] = self.cluster[name].parse(text)
                else:
                    old = self._parameters[name].get()
                    self._parameters[name].set(text)
                    undo.append((self._parameters[name], old))
            except ValueError as error:
                _restore(undo)
                raise _failed(given, str(error)) from None
        if not settings:
            return OK
        client.limit_seconds = 0
        return self._host.access.later(client, partial(self._set_in_cluster, settings, undo))

    async def _set_in_cluster(self, settings: Mapping[str, str | None], undo: list[tuple[Parameter, str]]) -> object:
        changes = [(self.cluster[name], value) for name, value in settings.items()]
        try:
            for change in dict.fromkeys(each.change for each, _ in changes):
                await change({each.path: value for each, value in changes if each.change is change})
        except EverwriteError as error:
            # Applications set their policy whenever they start, and must also start during a partition.
            unchanged = all(each.parse(each.get()) == new for each, new in changes)
            if not (unchanged and isinstance(error, Unavailable | WriteTimeout)):
                _restore(undo)
                raise _failed(next(iter(settings)).encode(), str(error)) from None
        return OK


def _restore(undo: list[tuple[Parameter, str]]) -> None:
    for parameter, before in reversed(undo):
        parameter.set(before)


def _failed(name: bytes, reason: str) -> CommandError:
    return CommandError(f"ERR CONFIG SET failed (possibly related to argument '{shown(name)}') - {reason}")
