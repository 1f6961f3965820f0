"""The CLIENT subcommands that name a connection, and that list, unblock and close those of all nodes."""

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from everwrite.crdt.database_keys import database_number
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.commands.handlers.command_table import BY_NAME
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, integer, shown, word
from everwrite.server.commands.resp.resp import Error, Verbatim
from everwrite.server.services.admin.client_filters import Filters, is_filter

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host
    from everwrite.server.services.inspection.inspector import Inspector

__all__ = ["ClientCommands", "plain_name", "set_name"]

UNIX_ADDRESS: Final = "local"
FAILOVER_NAME: Final = "ew.failover"
ENDPOINT_TYPES: Final = ("internal-ip", "internal-fqdn", "external-ip", "external-fqdn", "none")
# The first id of a node is random, so that an id names one connection in the cluster. A double holds it exactly.
FIRST_ID_BITS: Final = 48


def plain_name(arg: bytes, what: str) -> str:
    """A name that can stand in CLIENT LIST. Raises `CommandError`, which calls it `what`."""
    if any(not 33 <= byte <= 126 for byte in arg):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return arg.decode("ascii")


def set_name(client: Client, name: str) -> None:
    """Name a connection. `ew.failover`, alone or before a colon, makes its PING a health check."""
    client.name = name
    client.checks_health = name.partition(":")[0] == FAILOVER_NAME and not client.sentinel


class ClientCommands:
    """The handlers of those subcommands. `more_fields` give further fields of a client's line."""

    def __init__(self, host: Host, more_fields: Sequence[Callable[[Client], Mapping[str, object]]]) -> None:
        self._host = host
        self._more_fields = more_fields
        self._inspector: Inspector | None = None

    def span_cluster(self, inspector: Inspector) -> None:
        """Let LIST, KILL and UNBLOCK cover the connections of every node that `inspector` reaches."""
        self._inspector = inspector
        self._host.frontend.client_control.skip_ids(secrets.randbits(FIRST_ID_BITS))
        inspector.topics["clients"] = self._serve

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            "client|id": lambda client, args: client.id,
            "client|getname": lambda client, args: client.name or None,
            "client|setname": _set_name,
            "client|setinfo": _set_info,
            "client|capa": lambda client, args: OK,
            "client|info": lambda client, args: Verbatim(self._line(client)),
            "client|list": self._run_everywhere,
            "client|kill": self._run_everywhere,
            "client|unblock": self._run_everywhere,
            "client|no-evict": _no_evict,
            "client|no-touch": _switch,
            "client|maint_notifications": _maintenance_notices,
            "client|reply": _reply_mode,
        }

    def _fields(self, client: Client) -> dict[str, object]:
        input_bytes, output_bytes = client.buffer_bytes
        blocked = client.blocked or (client.deferred and client.last_command == "wait")
        flags = "x" * (client.queued >= 0) + "b" * blocked + "U" * (client.address == UNIX_ADDRESS)
        flags += "e" * client.no_evict
        ids = self._host.frontend.databases
        # In Redis's order, on which some parsers rely.
        fields: dict[str, object] = {
            "id": client.id,
            "addr": client.address,
            "laddr": client.local_address,
            "fd": client.descriptor,
            "name": client.name,
            "age": int(time.time() - client.created),
            "idle": int(client.idle_seconds),
            "flags": "",
            "db": ids.index(client.database) if client.database in ids else database_number(client.database),
            "sub": 0,
            "psub": 0,
            "ssub": 0,
            "multi": client.queued,
            "qbuf": input_bytes,
            "qbuf-free": 0,
            "argv-mem": 0,
            "obl": 0,
            "oll": 0,
            "omem": output_bytes,
            "tot-mem": input_bytes + output_bytes,
            "events": "r",
            "cmd": BY_NAME[client.last_command].sent_as if client.last_command else "NULL",
            "user": shown(client.user or DEFAULT),
            "redir": -1,
            "resp": client.protocol,
            "lib-name": client.lib_name,
            "lib-ver": client.lib_version,
        }
        for more in self._more_fields:
            added = more(client)
            flags += str(added.get("flags", ""))
            fields |= added
        return fields | {"flags": flags or "N"}

    def _line(self, client: Client) -> str:
        return " ".join(f"{name}={value}" for name, value in self._fields(client).items()) + "\n"

    def _chosen(self, caller: int, words: list[bytes]) -> list[Client]:
        clients = sorted(self._host.frontend.clients(), key=lambda each: each.id)
        if not words:
            return clients
        filters = Filters(words, caller, self._host.access.directory.users)
        # A line shows only the beginning of a user's name.
        return [each for each in clients if filters.accept(self._fields(each) | {"user": each.user or DEFAULT})]

    def _run_everywhere(self, client: Client, args: list[bytes]) -> object:
        own, inspector = self._run_here(client.id, args), self._inspector
        # To cluster and Sentinel clients each node is a server of its own.
        if inspector is None or not inspector.connected() or client.clustered or client.sentinel:
            return _reply_from(client, args, [own])

        async def ask_others() -> object:
            answers = await inspector.poll("clients", lambda _node: None, type(own), *args, relayed=True)
            return _reply_from(client, args, [own, *(answers[node] for node in sorted(answers))])

        return self._host.access.later(client, ask_others)

    def _serve(self, *args: bytes) -> str | list[int] | None:
        try:
            return self._run_here(0, [*args])
        except CommandError:
            return None  # the command names a user that has not arrived here

    def _run_here(self, caller: int, args: list[bytes]) -> str | list[int]:
        """The lines of this node's connections, or the ids of those that were killed or unblocked."""
        if (action := word(args[1])) == "unblock":
            return self._unblock(args)
        return self._list(caller, args) if action == "list" else self._kill(caller, args)

    def _list(self, caller: int, args: list[bytes]) -> str:
        words = args[2:]
        if words[1:] and word(words[0]) == "id" and not any(map(is_filter, words[1:])):
            # Redis's form, which has its own error and takes any number.
            ids = {integer(each, "ERR Invalid client ID") for each in words[1:]}
            chosen = [each for each in self._chosen(caller, []) if each.id in ids]
        else:
            chosen = self._chosen(caller, words)
        return "".join(map(self._line, chosen))

    def _kill(self, caller: int, args: list[bytes]) -> list[int]:
        words = [b"addr", args[2]] if len(args) == 3 else [b"skipme", b"yes", *args[2:]]
        ids = [each.id for each in self._chosen(caller, words)]
        for each in {*ids} - {caller}:
            self._host.frontend.close_client(each)
        return ids

    def _unblock(self, args: list[bytes]) -> list[int]:
        if len(args) > 4:
            raise CommandError("ERR unknown subcommand or wrong number of arguments for 'unblock'. Try CLIENT HELP.")
        reason = word(args[3]) if len(args) == 4 else "timeout"
        if reason not in ("timeout", "error"):
            raise CommandError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
        target = max(integer(args[2]), 0)
        return [target] if self._host.frontend.client_control.unblock(target, error=reason == "error") else []


def _reply_from(client: Client, args: list[bytes], answers: list[Any]) -> object:
    if (action := word(args[1])) == "list":
        return Verbatim("".join(answers))
    if action == "kill" and client.id in answers[0]:
        client.close_after_reply()  # only now, since it would not wait for a reply that is still owed
    if action == "kill" and len(args) == 3:
        return OK if any(answers) else Error("ERR No such client")
    return sum(map(len, answers))


def _set_name(client: Client, args: list[bytes]) -> object:
    set_name(client, plain_name(args[2], "Client names"))
    return OK


def _set_info(client: Client, args: list[bytes]) -> object:
    attribute = word(args[2])
    if attribute == "lib-name":
        client.lib_name = plain_name(args[3], attribute)
    elif attribute == "lib-ver":
        client.lib_version = plain_name(args[3], attribute)
    else:
        return Error(f"ERR Unrecognized option '{shown(args[2])}'")
    return OK


def _switch(client: Client, args: list[bytes]) -> object:
    return OK if word(args[2]) in ("on", "off") else SYNTAX


def _no_evict(client: Client, args: list[bytes]) -> object:
    if (reply := _switch(client, args)) is OK:
        client.no_evict = word(args[2]) == "on"
    return reply


def _maintenance_notices(client: Client, args: list[bytes]) -> object:
    mode, *options = map(word, args[2:])
    if mode == "off" and not options:
        client.endpoint_type = None
        return OK
    if mode != "on" or (options and (len(options) != 2 or options[0] != "moving-endpoint-type")):
        return SYNTAX
    if options and options[1] not in ENDPOINT_TYPES:
        return Error(f"ERR unknown endpoint type '{shown(args[4])}': use one of {', '.join(ENDPOINT_TYPES)}")
    if client.protocol != 3:
        return Error("ERR maintenance notifications need RESP3: send HELLO 3 first")
    client.endpoint_type = options[1] if options else ""
    return OK


def _reply_mode(client: Client, args: list[bytes]) -> object:
    if (mode := word(args[2])) not in ("on", "off", "skip"):
        return SYNTAX
    client.set_replies(mode)
    return OK
