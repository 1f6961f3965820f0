"""WAIT, WAITAOF, and the EW commands that Python answers: consistency levels, sessions and conflicts."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from everwrite.crdt.database_keys import database_number, database_of
from everwrite.crdt.retirement import without_retired
from everwrite.errors import translating
from everwrite.server.commands.handlers.command_table import key_positions, keys_of, row_of, with_stored_keys
from everwrite.server.commands.resp.arguments import LATER, OK, RESERVED_KEY, SYNTAX, CommandError, integer, word
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.token_keys import tokens_of
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.services.admin.host import DEFERRED, UNRESOLVED

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.deferred.intake import Intake
    from everwrite.server.requests.scatter.listings import Listings
    from everwrite.server.requests.scatter.waits import Waits
    from everwrite.server.services.admin.host import Handlers, Host
    from everwrite.server.services.conflicts.resolvers import Resolvers

__all__ = ["WAIT_SECONDS_MAX", "WITHIN_MS_MAX", "ReplicationCommands"]

# A client that asks to wait for ever (WAIT n 0) is answered after this all the same.
WAIT_SECONDS_MAX = 3600.0
# Entries of the journal that EW.CONFLICTS goes through: more would keep others waiting.
LOOKS = 5000
# By `Client.bypass`.
CACHE_MODES = ("on", "off", "bypass")
# Of EW.FRESH: an hour.
WITHIN_MS_MAX = 3_600_000


class ReplicationCommands:
    """The commands about a connection's consistency and about replicated state, and those that the reactor defers."""

    def __init__(self, host: Host, intake: Intake, listings: Listings, waits: Waits, resolvers: Resolvers) -> None:
        self.host, self._intake, self._resolvers = host, intake, resolvers
        self._listings, self._waits = listings, waits

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            DEFERRED: self._defer,
            UNRESOLVED: self._resolvers,
            "wait": self._wait,
            "waitaof": self._wait_for_disk,
            "ew.cache": self._cache,
            "ew.cas": self._compare_and_set,
            "ew.conflicts": self._conflicts,
            "ew.consistency": self._consistency,
            "ew.fresh": self._fresh,
            "ew.token": self._token,
            "ew.why": self._why,
        }

    def _defer(self, client: Client, args: list[bytes]) -> None:
        (self._intake if (row := row_of(args)) and row.keyed else self._listings)(client, args)

    def _wait_for_disk(self, client: Client, args: list[bytes]) -> object:
        local = integer(args[1])
        if local not in (0, 1):
            return Error("ERR value is out of range, value must between 0 and 1")
        if (replicas := integer(args[2], "ERR value is out of range, must be positive")) < 0:
            return Error("ERR value is out of range, must be positive")
        if integer(args[3], "ERR timeout is not an integer or out of range") < 0:
            return Error("ERR timeout is negative")
        if self.host.config.durability == "always":
            # Every write is synced before its reply, and before another region acknowledges it.
            return self._wait(client, [b"waitaof", *args[2:]])
        if local or replicas:
            which = "numlocal" if local else "numreplicas"
            return Error(f"ERR WAITAOF cannot be used when {which} is set but durability is not 'always'")
        return [0, 0]

    def _wait(self, client: Client, args: list[bytes]) -> object:
        name, regions = args[0].lower(), integer(args[1])
        timeout_ms = integer(args[2], "ERR timeout is not an integer or out of range")
        if timeout_ms < 0:
            return Error("ERR timeout is negative")
        seconds = min(timeout_ms / 1000 or WAIT_SECONDS_MAX, client.limit_seconds or WAIT_SECONDS_MAX)
        client.limit_seconds = 0.0
        frontend, number = self.host.frontend, client.id
        if client.wrote_at or client.wrote_away:
            self._waits(client, [name, b"%d" % max(regions, 0), b"%d" % max(1, round(seconds * 1000))])
            return LATER
        self.host.wait_for_regions(
            client.last_write_timestamp,
            max(regions, 0),
            seconds,
            lambda count: frontend.reply(number, encode([1, count] if name == b"waitaof" else count)),
            lambda: client.closed,
        )
        return LATER

    def _cache(self, client: Client, args: list[bytes]) -> object:
        if len(args) > 2:
            raise CommandError("ERR wrong number of arguments for 'ew.cache' command")
        if len(args) == 1:
            return CACHE_MODES[client.bypass].upper()
        if word(args[1]) not in CACHE_MODES:
            raise CommandError("ERR EW.CACHE takes ON, OFF, or BYPASS for the next command alone")
        client.bypass = CACHE_MODES.index(word(args[1]))
        return OK

    def _compare_and_set(self, client: Client, args: list[bytes]) -> object:
        _, key, expected, value, *options = args
        self._intake(client, [b"SET", key, value, b"IFEQ", expected, *options], Level.SERIAL)
        return LATER

    def _fresh(self, client: Client, args: list[bytes]) -> object:
        limit, command = args[1], args[2:]
        if not limit.isdigit() or not 1 <= int(limit[:10]) <= WITHIN_MS_MAX:
            raise CommandError(
                f"ERR EW.FRESH takes a bound in milliseconds, 1 to {WITHIN_MS_MAX}, and a command that reads"
            )
        if command:
            info = row_of(command)
            if info is None or "readonly" not in info.flags or not info.keys or info.run is None:
                raise CommandError("ERR EW.FRESH: the command has to be one that reads keys; nothing was done")
            options = command[: min(key_positions(command), default=0)]
            if "blocking" in info.flags and "block" in map(word, options):
                raise CommandError("ERR EW.FRESH: the command must not block; nothing was done")
            if not info.accepts(len(command)):
                raise CommandError(f"ERR wrong number of arguments for '{info.name}' command")
            if database_number(client.database) == 0 and any(map(database_of, keys_of(command))):
                raise CommandError(RESERVED_KEY)
            command = with_stored_keys(command, self.host.frontend.key_map, client.database)
        self._intake(client, command, None, within_ms=int(limit))
        return LATER

    def _consistency(self, client: Client, args: list[bytes]) -> object:
        option = word(args[1]) if len(args) > 1 else "get"
        if len(args) > (3 if option == "get" else 2):
            raise CommandError("ERR wrong number of arguments for 'ew.consistency' command")
        if option == "get":
            return Level(client.across or client.level or self.host.frontend.level_of_keys(args[2:])).name
        if option == "default":
            client.level = client.across = 0
            return OK
        with translating(ValueError, CommandError, "ERR "):
            level = Level.parse(args[1].decode("utf-8", "replace"))
        client.level, client.across = level.within_region, level if level.of_regions else 0
        return OK

    def _token(self, client: Client, args: list[bytes]) -> object:
        if len(args) > 2:
            raise CommandError("ERR wrong number of arguments for 'ew.token' command")
        if len(args) == 1:
            if client.positions is None:
                # What it has read before isn't known: this node can't have told it more than that.
                client.positions = dict(self.host.store.applied)
            return tokens_of(self.host.store).encode(without_retired(client.positions, self.host.frontend.retired))
        client.positions = None if word(args[1]) == "none" else tokens_of(self.host.store).decode(args[1])
        return OK

    def _conflicts(self, client: Client, args: list[bytes]) -> object:
        journal = self.host.journal
        options = {b"prefix": b"", b"count": b"10"}
        for name, value in zip(args[1::2], args[2::2], strict=False):
            if name.lower() not in options:
                return SYNTAX
            options[name.lower()] = value
        if len(args) % 2 == 0:
            return SYNTAX
        count = integer(options[b"count"])
        prefix = self.host.frontend.key_map.stored(client.database, options[b"prefix"])
        return [
            journal.shown(each) for each in journal.find(prefix=prefix, limit=min(max(1, count), 1000), looks=LOOKS)
        ]

    def _why(self, client: Client, args: list[bytes]) -> object:
        found = _named(self.host.store.why(args[1]), origin_names(self.host.store))
        assert isinstance(found, dict)
        return found | {"policy": self.host.policies.policy_of(args[1]).name}


def _named(value: object, names: Mapping[int, tuple[str, str]], field: str = "") -> object:
    """`Store.why` for people: origins in hexadecimal, with the region and node that announced them."""
    if isinstance(value, dict):
        out: dict[object, object] = {}
        for name, item in value.items():
            if field == "context":
                out[_origin_text(name, names)] = item
            elif name == "origin":
                region, node = names.get(item, (None, None))
                out |= {"origin": f"{item:016x}", "region": region, "node": node}
            else:
                out[name] = _named(item, names, str(name))
        return out
    if isinstance(value, (list, tuple)):
        return [_named(item, names) for item in value]
    return value


def _origin_text(origin: Any, names: Mapping[int, tuple[str, str]]) -> str:
    region, node = names.get(origin, ("", ""))
    return f"{origin:016x} {region}/{node}" if region else f"{origin:016x}"
