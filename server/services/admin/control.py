"""Dispatch of the commands that the frontend hands up to Python. Their handlers are in the modules beside this one."""

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.commands.resp.arguments import LATER, OK, CommandError, shown, word
from everwrite.server.commands.resp.resp import Error, Verbatim, encode
from everwrite.server.common.util.callers import CALLER
from everwrite.server.services.admin import command_info
from everwrite.server.services.admin.client_commands import ClientCommands
from everwrite.server.services.admin.client_pause import ClientPause
from everwrite.server.services.admin.compaction_commands import CompactionCommands
from everwrite.server.services.admin.connection_commands import ConnectionCommands
from everwrite.server.services.admin.diagnostics import Diagnostics
from everwrite.server.services.admin.host import DEFERRED, UNRESOLVED
from everwrite.server.services.admin.idle_clients import IdleClients
from everwrite.server.services.admin.info import Info
from everwrite.server.services.admin.keyspace_info import KeyspaceInfo
from everwrite.server.services.admin.memory_commands import memory_commands
from everwrite.server.services.admin.parameters import Parameters
from everwrite.server.services.admin.server_commands import ServerCommands

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host

__all__ = ["Control"]

# In front of a read that has met a key with several values.
_UNRESOLVED_MARK = b"\0"
# Commands that change no sampled field of INFO.
_HANDSHAKE = "info", "hello", "auth", "client|", "command"

_Fields = Callable[[], Mapping[str, object]]


class Control:
    """Answers the commands that the frontend hands up: the `handler` of a `Frontend`.

    Other services extend it through `add` and these attributes.

    Attributes:
        parameters: What CONFIG gets and sets.
        idle_clients: Closes idle connections.
        pause: The state of CLIENT PAUSE.
        kills: Where SCRIPT KILL goes.
        resets: Functions that RESET calls with the client.
        statistics_resets: Functions that CONFIG RESETSTAT calls.
        client_fields: Functions that give more fields of a client for CLIENT LIST; "flags" adds to its flags.
        hello_fields: Functions that give fields of the reply to a client's HELLO.
        info_fields: By section of INFO, functions that give more fields.
        port_fields: Functions that give INFO's fields for a client's port, by section. A script has no client.
    """

    def __init__(self, host: Host) -> None:
        self.host = host
        self.parameters = Parameters(host)
        self.idle_clients = IdleClients(host, self.parameters, self._is_monitor)
        self.pause = ClientPause(host)
        self.resets: list[Callable[[Client], object]] = []
        self.client_fields: list[Callable[[Client], Mapping[str, object]]] = []
        self.hello_fields: list[Callable[[Client], Mapping[str, object]]] = []
        self._info = Info(host)
        self.info_fields = self._info.fields
        self.port_fields: list[Callable[[Client | None], Mapping[str, dict[str, object]]]] = []
        self._diagnostics: Diagnostics | None = None
        self.statistics_resets: list[Callable[[], object]] = [self._info.totals.reset]
        server = ServerCommands(host, self._info.drop_samples)
        compaction = CompactionCommands(host, self._info.drop_samples)
        self.info_fields["memory"].append(self._script_memory)
        self._keyspace = KeyspaceInfo(host.store, lambda: host.frontend.key_map)
        self.info_fields["persistence"] += [server.persistence, compaction.persistence]
        self.clients = ClientCommands(host, self.client_fields)
        self._commands: dict[str, Callable[[Client, list[bytes]], object]] = {
            "info": self._answer_info,
            "config|resetstat": self._reset_statistics,
            **command_info.COMMANDS,
            **memory_commands(host),
            **self.parameters.handlers(),
            **server.handlers(),
            **compaction.handlers(),
            **self.clients.handlers(),
            **self.pause.handlers(),
            **ConnectionCommands(host, self.resets, self.hello_fields).handlers(),
        }

    def add(self, commands: Handlers) -> None:
        """Register handlers by row name. Each returns a value for `encode` or `LATER`, or raises `CommandError`."""
        self._commands.update(commands)

    def remove(self, name: str) -> Callable[[Client, list[bytes]], object]:
        """Unregister and return a handler, such as the refusal of a command that a setting enables."""
        return self._commands.pop(name)

    def start_diagnostics(self, push: Callable[[Client, bytes], object]) -> None:
        """Add SLOWLOG, LATENCY, MONITOR and per-command statistics, once the host has its frontend.

        `push(client, data)` sends data to a client outside of any reply.
        """
        stats = self.host.frontend.command_stats
        self._diagnostics = diagnostics = Diagnostics(stats, self.host.frontend.stalls, self.parameters, push)
        self.add(diagnostics.handlers())
        self.resets.append(diagnostics.stop_monitor)
        self.client_fields.append(diagnostics.client_fields)
        self.info_fields["stats"].append(lambda: {"total_error_replies": stats.error_replies})
        self.info_fields["commandstats"].append(diagnostics.command_fields)
        self.info_fields["errorstats"].append(diagnostics.error_fields)
        self.info_fields["latencystats"].append(diagnostics.latency_fields)

    def slow_commands(self) -> Sequence[list[Any]]:
        """The entries of the slow log, newest first."""
        return self._diagnostics.slow_commands() if self._diagnostics is not None else ()

    def __call__(self, client: Client, args: list[bytes]) -> bytes | None:
        """Answer a command whose arity has been checked: the encoded reply, or None when it comes later."""
        with CALLER.set(self.host.frontend.command_stats.callers.of_client(client)):
            return self._answer(client, args)

    def _answer(self, client: Client, args: list[bytes]) -> bytes | None:
        if args[0] == _UNRESOLVED_MARK:
            return cast("bytes | None", self._commands[UNRESOLVED](client, args[1:]))
        row = row_of(args)
        assert row is not None
        if row.run is not None and row.name not in self._commands:
            self._commands[DEFERRED](client, args)
            return None
        run = self._commands.get(row.name) or self._commands.get(word(args[0]))
        if row.name.endswith("|help") and row.name not in self._commands:
            run = command_info.help_of
        elif run is None:
            run = _unknown_subcommand
        if not row.name.startswith(_HANDSHAKE):
            self._info.drop_samples()
        began_ns = time.monotonic_ns()
        try:
            answer = run(client, args)
        except CommandError as refusal:
            answer = refusal.reply
        except EverwriteError as error:
            answer = Error(f"ERR {error}")
        reply = None if answer is LATER else encode(answer, client.protocol)
        if self._diagnostics is not None:
            self._diagnostics.note_control(client, row, args, time.monotonic_ns() - began_ns, reply or b"")
        return reply

    def info(self, args: list[bytes]) -> object:
        """The reply to a script's INFO with these arguments, the first of which is its name."""
        return self._info_writer(None, args)(self._keyspace.fields)

    def _answer_info(self, client: Client, args: list[bytes]) -> object:
        write = self._info_writer(client, args)

        async def write_later() -> object:
            return write((await self._keyspace.wait_for_fields()).copy)

        try:
            return write(partial(self._keyspace.resident_fields, sampled=len(args) == 1))
        except BlockingIOError:
            return self.host.access.later(client, write_later)

    def _info_writer(self, client: Client | None, args: list[bytes]) -> Callable[[_Fields], Verbatim]:
        """Return a function from the source of the keyspace section to INFO's reply. It may outlive the client."""
        wanted = [shown(arg) for arg in args[1:]]
        own: dict[str, _Fields] = {name: x.copy for each in self.port_fields for name, x in each(client).items()}
        return lambda keyspace: Verbatim(self._info.text(wanted, own | {"keyspace": keyspace}))

    def _is_monitor(self, client: Client) -> bool:
        return self._diagnostics is not None and bool(self._diagnostics.client_fields(client))

    def _script_memory(self) -> dict[str, int]:
        scripts = self.host.frontend.scripts
        return {"used_memory_lua": scripts.memory_bytes, "number_of_cached_scripts": scripts.cached_scripts}

    def _reset_statistics(self, client: Client, args: list[bytes]) -> object:
        for reset in self.statistics_resets:
            reset()
        self.host.frontend.command_stats.reset()
        return OK


def _unknown_subcommand(client: Client, args: list[bytes]) -> Error:
    return Error(f"ERR unknown subcommand '{shown(args[1])}'. Try {shown(args[0]).upper()} HELP.")
