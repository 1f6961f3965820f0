"""CLIENT TRACKING at the client's node: which keys each client may have cached, and its invalidation messages.

As in Redis, keys are tracked by name in all databases. The leaders report the keys that change (changes.py).

Invariant: a key is entered before the read that fetches it leaves this node, and pushes wait for the replies that are
under way. So an invalidation never overtakes the value that it invalidates. Each retry of a blocking read enters its
keys again.

Only the leader learns which undeclared keys a script reads. It reports them ahead of their later changes, and they are
entered for every client of this node that has run that script.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, integer, shown, word
from everwrite.server.commands.resp.dispatch import locate
from everwrite.server.commands.resp.resp import Raw, RespParser, encode
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.requests.pubsub.changes import ALL_KEYS, WITH_COMMANDS, fingerprint, script_name
from everwrite.server.requests.pubsub.channels import Confirm
from everwrite.server.requests.pubsub.pushes import Pushes, bulk
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.topics import FLUSH, SCRIPT_READ, SCRIPT_READS, TRACKING, Publication
from everwrite.util.resources import memory_capacity

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["Tracking"]

# Bounds on the unreported writes of NOLOOP clients. Beyond them, clients get invalidations of their own writes.
OWN_KEYS_MAX: Final = 16384
OWN_KEY_BYTES: Final = 256  # longer keys are admitted in proportionally smaller numbers
OWN_WRITES_MAX: Final = 64
KEY_BYTES_MAX: Final = 65536
PREFIXES_MAX: Final = 1024
# What CPython takes for a key of the table, and for each client that tracks it, apart from the key's own bytes.
TRACKED_KEY_BYTES: Final = 320
TRACKED_ITEM_BYTES: Final = 160
# For each search for the largest client.
TRIMMED_KEYS_MAX: Final = 256
# A client that has run more scripts follows the reads of all.
SCRIPTS_MAX: Final = 1024
ANY_SCRIPT: Final = b""
_MODE_SWITCH: Final = (
    "ERR You can't switch {} before disabling tracking for this client, and then re-enabling it with a different mode."
)


@dataclass(slots=True, eq=False)
class _Tracker:
    """A client's options and state."""

    client: Client
    options: set[str] = field(default_factory=set)
    prefixes: list[bytes] = field(default_factory=list)
    redirect: Client | None = None
    redirect_broken: bool = False
    caching: bool = False  # CLIENT CACHING applies to the next command or transaction
    queued: list[list[bytes]] | None = None  # the commands since MULTI
    keys: dict[bytes, None] = field(default_factory=dict)  # the oldest first
    item_bytes: int = 0
    scripts: set[bytes] = field(default_factory=set)  # the names of those that it has run
    blocked: tuple[list[bytes], bool] | None = None  # its unanswered blocking command, and `caching` for that


class Tracking:
    """The tracking table of a node.

    Beyond `keys_max` keys (0: any number), the oldest are invalidated. Beyond `bytes_max`, the client that tracks the
    most loses its oldest.
    """

    def __init__(self, frontend: Frontend, router: Router, pushes: Pushes, confirm: Confirm, keys_max: int) -> None:
        self.keys_max = keys_max
        self.bytes_max = memory_shares(memory_capacity()).tracking_table
        self.invalidations = self._item_bytes = 0
        self.commands: dict[str, Callable[[Client, list[bytes]], object]] = {
            "client|tracking": self._tracking,
            "client|caching": self._caching,
            "client|getredir": lambda client, args: self.redirection(client),
            "client|trackinginfo": self._info,
        }
        self._frontend = frontend
        self._router = router
        self._pushes = pushes
        self._confirm = confirm
        self._trackers: dict[Client, _Tracker] = {}
        # By key, the writes of NOLOOP clients that have not been reported yet, with their fingerprints.
        self._own_writes: dict[bytes, list[tuple[_Tracker, bytes]]] = {}
        self._table: OrderedDict[bytes, set[_Tracker]] = OrderedDict()
        self._prefixes: dict[bytes, set[_Tracker]] = {}
        self._scripts: dict[bytes, set[_Tracker]] = {}

    def __len__(self) -> int:
        return len(self._trackers)

    @property
    def table_bytes(self) -> int:
        """An estimate of the table's memory."""
        return TRACKED_KEY_BYTES * len(self._table) + self._item_bytes

    def statistics(self) -> dict[str, int]:
        """Gauges and counters, by their names in INFO."""
        return {
            "tracking_clients": len(self._trackers),
            "tracking_total_keys": len(self._table),
            "tracking_total_items": sum(len(tracker.keys) for tracker in self._trackers.values()),
            "tracking_total_prefixes": len(self._prefixes),
            "tracking_invalidations": self.invalidations,
        }

    def redirection(self, client: Client) -> int:
        """The id of the client that gets this one's invalidations: 0 for itself, -1 without tracking."""
        tracker = self._trackers.get(client)
        return -1 if tracker is None else 0 if tracker.redirect is None else tracker.redirect.id

    def flags(self, client: Client) -> str:
        """A client's flags of CLIENT LIST that concern tracking."""
        tracker = self._trackers.get(client)
        return "" if tracker is None else "t" + "R" * tracker.redirect_broken + "B" * ("bcast" in tracker.options)

    def forget(self, client: Client) -> None:
        """Turn a client's tracking off."""
        client.tracking = False
        if (tracker := self._trackers.pop(client, None)) is None:
            return
        self._subscribe(tracker, -1)
        self._pushes.release(client, tracker.prefixes)
        self._item_bytes -= tracker.item_bytes
        tables = (self._table, tracker.keys), (self._prefixes, tracker.prefixes), (self._scripts, tracker.scripts)
        for table, names in tables:
            for name in names:
                table[name].discard(tracker)
                if not table[name]:
                    del table[name]

    def _subscribe(self, tracker: _Tracker, change: int) -> None:
        self._router.subscribe(WITH_COMMANDS if "noloop" in tracker.options else ALL_KEYS, change)
        if "bcast" not in tracker.options:
            self._router.subscribe(SCRIPT_READS, change)

    # -- reads

    def note_commands(self, client: Client, text: bytes, *, waits: bool = False) -> None:
        """Enter the keys of commands that a client's connection has just run or forwarded.

        `waits`: the last one is a blocking command that has no reply yet.
        """
        tracker = self._trackers[client]
        commands = RespParser().feed(text)
        tracker.blocked = None
        for words in commands:
            name = word(words[0])
            if name == "multi" and tracker.queued is None:
                tracker.queued = []
            elif tracker.queued is not None and name not in ("exec", "discard"):
                tracker.queued.append(words)
            elif name != "client":
                answered = not (waits and words is commands[-1])
                for each in tracker.queued or () if name == "exec" else [words]:
                    self._note(tracker, each, tracker.caching, sent=True, answered=answered)
                tracker.blocked = None if answered else (words, tracker.caching)
                tracker.queued, tracker.caching = None, False
        self._trim()
        # Within the round, so that invalidations of the client's own writes leave with their replies.
        self._pushes.flush()

    def note_attempt(self, client: Client, *, retried: bool, waits: bool) -> None:
        """A client's blocking command was run or forwarded again (`retried`), or has its reply (not `waits`)."""
        tracker = self._trackers[client]
        if tracker.blocked is not None:
            self._note(tracker, *tracker.blocked, sent=retried, answered=not waits)
            tracker.blocked = tracker.blocked if waits else None
            self._trim()
            self._pushes.flush()

    def _note(self, tracker: _Tracker, words: list[bytes], caching: bool, *, sent: bool, answered: bool) -> None:
        """`sent`: the command has just left or run. `answered`: no push can precede its reply any more."""
        if (found := locate(words)) is None:
            return
        if "wraps" in TABLE[found[0]].flags and not TABLE[found[0]].keys:
            words = words[2:]
            if (found := locate(words)) is None:
                return
        row, keys = TABLE[found[0]], [words[at] for at in found[1] if len(words[at]) <= KEY_BYTES_MAX]
        options, script = tracker.options, "@scripting" in row.categories
        if row.writes and not script:
            if "noloop" in options and sent:
                self._expect_own_write(tracker, fingerprint(words), keys)
            elif "noloop" not in options and answered:
                # The leader's report could come after the reply, and the client would read its own stale copy.
                self._invalidate_for(tracker, keys)
        elif (
            sent and "bcast" not in options and caching == ("optin" in options) and (script or "readonly" in row.flags)
        ):
            self._enter(tracker, keys)
            if script and row.keys and row.accepts(len(words)):
                name = script_name(words)
                name = name if name in tracker.scripts or len(tracker.scripts) < SCRIPTS_MAX else ANY_SCRIPT
                self._scripts.setdefault(name, set()).add(tracker)
                tracker.scripts.add(name)

    def _enter(self, tracker: _Tracker, keys: Sequence[bytes]) -> None:
        for key in keys:
            if key not in tracker.keys:
                self._table.setdefault(key, set()).add(tracker)
                tracker.keys[key] = None
                tracker.item_bytes += (size := TRACKED_ITEM_BYTES + len(key))
                self._item_bytes += size

    def _drop(self, tracker: _Tracker, key: bytes) -> None:
        """Invalidate a key for one client, which `_table` no longer lists for it."""
        del tracker.keys[key]
        tracker.item_bytes -= (size := TRACKED_ITEM_BYTES + len(key))
        self._item_bytes -= size
        self._send(tracker, [key])

    def _trim(self) -> None:
        while 0 < self.keys_max < len(self._table):
            self._invalidate(next(iter(self._table)), b"")
        while self.table_bytes > self.bytes_max:
            largest = max(self._trackers.values(), key=attrgetter("item_bytes"))
            self._invalidate_for(largest, [*islice(largest.keys, min(TRIMMED_KEYS_MAX, len(largest.keys) // 8 + 1))])

    def _expect_own_write(self, tracker: _Tracker, command: bytes, keys: Sequence[bytes]) -> None:
        for key in dict.fromkeys(keys):
            keys_max = OWN_KEYS_MAX // (1 + len(key) // OWN_KEY_BYTES)
            if len(self._own_writes) >= keys_max or len(self._own_writes.get(key, ())) >= OWN_WRITES_MAX:
                self._own_writes.clear()
            self._own_writes.setdefault(key, []).append((tracker, command))

    def _invalidate_for(self, tracker: _Tracker, keys: Sequence[bytes]) -> None:
        for key in keys:
            if key in tracker.keys:
                self._table[key].remove(tracker)
                if not self._table[key]:
                    del self._table[key]
                self._drop(tracker, key)

    # -- invalidation

    def deliver(self, messages: Iterable[Publication]) -> None:
        """Invalidate the keys that the messages name."""
        if not self._trackers:
            return
        broadcasts: dict[tuple[_Tracker, bytes], set[bytes]] = {}
        for kind, key, command in messages:
            if kind == FLUSH:
                self.invalidate_all()
            elif kind == SCRIPT_READ:
                for tracker in (*self._scripts.get(command, ()), *self._scripts.get(ANY_SCRIPT, ())):
                    self._enter(tracker, [key])
            elif kind == TRACKING:
                writer = self._invalidate(key, command)
                for prefix, trackers in self._prefixes.items():
                    for tracker in trackers - {writer} if key.startswith(prefix) else ():
                        broadcasts.setdefault((tracker, prefix), set()).add(key)
        for (tracker, _), keys in broadcasts.items():
            self._send(tracker, sorted(keys))
        self._trim()

    def invalidate_all(self) -> None:
        """Tell every client to drop its cache."""
        self._table.clear()
        self._own_writes.clear()
        self._item_bytes = 0
        for tracker in self._trackers.values():
            tracker.keys.clear()
            tracker.item_bytes = 0
            self._send(tracker, None)

    def _invalidate(self, key: bytes, command: bytes) -> _Tracker | None:
        """Remove a key from the table and tell its clients. Returns the NOLOOP client that ran `command`, if any."""
        writer = self._take_own_write(key, command)
        for tracker in self._table.pop(key, ()):
            if tracker is writer:
                # It keeps its copy, or the value that it wrote, so it has to hear of the next change.
                self._table[key] = {tracker}
            else:
                self._drop(tracker, key)
        return writer

    def _take_own_write(self, key: bytes, command: bytes) -> _Tracker | None:
        # Other entries are dropped: a write that changed nothing must not be taken for a later, equal one.
        writes = self._own_writes.pop(key, [])
        for at, (tracker, written) in enumerate(writes):
            if written == command:
                if later := [each for each in writes[at + 1 :] if each[0] is tracker]:
                    self._own_writes[key] = later
                return tracker
        return None

    def _send(self, tracker: _Tracker, keys: Sequence[bytes] | None) -> None:
        target = tracker.redirect or tracker.client
        if target is not tracker.client and target.closed:
            tracker.redirect_broken = True
            if tracker.client.protocol == 3:
                self._pushes.send(tracker.client, b">2\r\n" + bulk(b"tracking-redir-broken") + encode(target.id))
            return
        if target.protocol == 3:
            head = b">2\r\n" + bulk(b"invalidate")
        elif tracker.redirect is not None and target.subscribed:
            head = b"*3\r\n" + bulk(b"message") + bulk(b"__redis__:invalidate")
        else:
            return
        if (tracker.prefixes or tracker.scripts) and self._frontend.policy.limits_databases(tracker.client.user):
            keys = None  # the client has not named them, so they may be of another database
        self.invalidations += 1
        self._pushes.send(target, head + encode(keys, target.protocol))

    # -- commands

    def _tracking(self, client: Client, args: list[bytes]) -> object:
        wanted = self._parse_options(client, args[3:])
        if word(args[2]) == "off":
            self.forget(client)
            return OK
        if word(args[2]) != "on":
            raise CommandError(SYNTAX)
        before = self._trackers.get(client)
        _check_options(wanted, before)
        prefixes = wanted.prefixes or [b""] if "bcast" in wanted.options else []
        added = [prefix for prefix in prefixes if before is None or prefix not in before.prefixes]
        self._pushes.reserve(client, added)
        tracker = self._trackers.setdefault(client, _Tracker(client))
        if before is not None:
            self._subscribe(tracker, -1)
        tracker.options, tracker.redirect, tracker.redirect_broken = wanted.options, wanted.redirect, False
        self._subscribe(tracker, 1)
        for prefix in added:
            tracker.prefixes.append(prefix)
            self._prefixes.setdefault(prefix, set()).add(tracker)
        client.tracking = True
        return self._confirm(client, lambda: encode(OK))

    def _parse_options(self, client: Client, words: list[bytes]) -> _Tracker:
        wanted, rest = _Tracker(client), iter(words)
        for option in map(word, rest):
            if option in ("bcast", "optin", "optout", "noloop"):
                wanted.options.add(option)
            elif option not in ("prefix", "redirect") or (value := next(rest, None)) is None:
                raise CommandError(SYNTAX)
            elif option == "prefix":
                wanted.prefixes.append(value)
            elif wanted.redirect is not None:
                raise CommandError("ERR A client can only redirect to a single other client")
            else:
                number = integer(value)
                wanted.redirect = next((each for each in self._frontend.clients() if each.id == number), None)
                if wanted.redirect is None:
                    raise CommandError("ERR The client ID you want redirect to does not exist")
        return wanted

    def _caching(self, client: Client, args: list[bytes]) -> object:
        if (tracker := self._trackers.get(client)) is None:
            raise CommandError(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode "
                "enabled"
            )
        answer = word(args[2])
        if (mode := {"yes": "optin", "no": "optout"}.get(answer)) is None:
            raise CommandError(SYNTAX)
        if mode not in tracker.options:
            raise CommandError(
                f"ERR CLIENT CACHING {answer.upper()} is only valid when tracking is enabled in {mode.upper()} mode."
            )
        tracker.caching = True
        return OK

    def _info(self, client: Client, args: list[bytes]) -> object:
        tracker = self._trackers.get(client)
        flags = ["off"]
        if tracker is not None:
            options = tracker.options
            present = {
                "on": True,
                "bcast": "bcast" in options,
                "optin": "optin" in options,
                "caching-yes": "optin" in options and tracker.caching,
                "optout": "optout" in options,
                "caching-no": "optout" in options and tracker.caching,
                "noloop": "noloop" in options,
                "broken_redirect": tracker.redirect_broken,
            }
            flags = [flag for flag, is_set in present.items() if is_set]
        encoded = encode(flags)
        return {
            "flags": Raw(b"~" + encoded[1:] if client.protocol == 3 else encoded),
            "redirect": self.redirection(client),
            "prefixes": sorted(tracker.prefixes) if tracker is not None else [],
        }


def _check_options(wanted: _Tracker, before: _Tracker | None) -> None:
    options = wanted.options
    if wanted.prefixes and "bcast" not in options:
        raise CommandError("ERR PREFIX option requires BCAST mode to be enabled")
    if before is not None and ("bcast" in options) != ("bcast" in before.options):
        raise CommandError(_MODE_SWITCH.format("BCAST mode on/off"))
    if "bcast" in options and options & {"optin", "optout"}:
        raise CommandError("ERR OPTIN and OPTOUT are not compatible with BCAST")
    if options >= {"optin", "optout"}:
        raise CommandError("ERR You can't specify both OPTIN mode and OPTOUT mode")
    if before is not None and options & {"optin", "optout"} and options | before.options >= {"optin", "optout"}:
        raise CommandError(_MODE_SWITCH.format("OPTIN/OPTOUT mode"))
    existing = before.prefixes if before is not None else []
    if len(existing) + len(wanted.prefixes) > PREFIXES_MAX:
        raise CommandError(f"ERR a client may track at most {PREFIXES_MAX} prefixes")
    for at, prefix in enumerate(wanted.prefixes):
        for which, others in (("an existing", existing), ("another provided", wanted.prefixes[at + 1 :])):
            for other in others:
                if prefix.startswith(other) or other.startswith(prefix):
                    raise CommandError(
                        f"ERR Prefix '{shown(prefix)}' overlaps with {which} prefix '{shown(other)}'. "
                        "Prefixes for a single client must not overlap."
                    )
