"""Commands about the server as a whole, and the refusals of those that make no sense for Everwrite."""

import logging
import time
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.commands.resp.arguments import LATER, OK, SYNTAX, word
from everwrite.server.commands.resp.resp import Error, Simple, Verbatim, encode
from everwrite.server.common.settings.version import REDIS_VERSION, software_version

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host
from functools import partial

from everwrite.server.services.admin.info import BUILT_IN_MODULES

__all__ = ["REFUSALS", "ServerCommands", "refusals_of"]

logger = logging.getLogger("everwrite.frontend")

_UNSUPPORTED: Final = {
    # The summary of a row gives the reason, unless there is a longer one below.
    **{row.name: row.summary.partition(": ")[2] for row in TABLE if row.unsupported and "|" not in row.name},
    "replicaof slaveof": "every node accepts writes, and replication is set up by the node's peers",
    "sync psync replconf": "it does not speak Redis's replication protocol; 'everwrite backup' copies the data",
    "failover": "nodes elect their leaders, and 'everwrite drain' moves traffic off a region",
    "migrate": "every node serves every key; DUMP and RESTORE copy a key to another server",
    "shutdown": "send SIGTERM to the node's process, which hands over its work first",
    "debug": "it exposes Redis's internals; EW.WHY explains a key",
    "module|load module|loadex module|unload": "Redis modules cannot be loaded",
    "acl|load": "users are stored in the database; ACL SETUSER changes them in all regions",
}
REFUSALS: Final = {
    **{
        name: Error(f"ERR {name.upper().replace('|', ' ')} is not supported by Everwrite: {reason}")
        for names, reason in _UNSUPPORTED.items()
        for name in names.split()
    },
    # Clients match these texts.
    **dict.fromkeys(
        ("cluster", "readonly", "readwrite", "asking"), Error("ERR This instance has cluster support disabled")
    ),
    "config|rewrite": Error("ERR The server is running without a config file"),
}


class ServerCommands:
    """Every write is in the log already, so the commands that save only sync it. `ended` is called after that."""

    def __init__(self, host: Host, ended: Callable[[], object]) -> None:
        self._host, self._ended = host, ended
        self._saved_at = time.time()
        self._saved_changes = 0
        self._saving = False
        self._failed = False

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            **{name: lambda client, args, error=error: error for name, error in REFUSALS.items()},
            "time": _time,
            "role": lambda client, args: ["master", 0, []],
            "module|list": lambda client, args: BUILT_IN_MODULES,
            "lolwut": lambda client, args: Verbatim(f"Everwrite {software_version()}, Redis ver. {REDIS_VERSION}\n"),
            "lastsave": lambda client, args: self._last_save(),
            "save": lambda client, args: self._start(client.id, LATER),
            "bgsave": self._save_in_background,
        }

    def persistence(self) -> dict[str, object]:
        """Fields of INFO persistence."""
        unsaved = 0 if self._host.config.durability == "always" else self._changes() - self._saved_changes
        return {
            "rdb_changes_since_last_save": unsaved,
            "rdb_bgsave_in_progress": int(self._saving),
            "rdb_last_save_time": self._last_save(),
            "rdb_last_bgsave_status": "err" if self._failed else "ok",
        }

    def _changes(self) -> int:
        figures = self._host.store.statistics()
        return figures["local_changes"] + figures["applied_changes"]

    def _last_save(self) -> int:
        return int(time.time() if self._host.config.durability == "always" else self._saved_at)

    def _save_in_background(self, client: Client, args: list[bytes]) -> object:
        if (options := list(map(word, args[1:]))) == ["cancel"]:
            if self._saving:
                return Error("ERR a sync of the log cannot be cancelled")
            return Error("ERR Background saving is currently not in progress or scheduled")
        if options not in ([], ["schedule"]):
            return SYNTAX
        return self._start(None, Simple("Background saving started"))

    def _start(self, waiting_client: int | None, reply: object) -> object:
        if self._saving:
            return Error("ERR Background save already in progress")
        self._saving = True
        trio.lowlevel.spawn_system_task(self._save, waiting_client)
        return reply

    async def _save(self, waiting_client: int | None) -> None:
        began, reply = time.time(), encode(OK)
        try:
            changes = self._changes()
            await trio.to_thread.run_sync(self._host.store.durable_vector_now)
            self._saved_at, self._saved_changes, self._failed = began, changes, False
        except EverwriteError as error:
            logger.warning("the log could not be synced for a client: %s", error)
            self._failed, reply = True, encode(Error(f"ERR {error}"))
        finally:
            self._saving = False
            self._ended()
        if waiting_client is not None:
            self._host.frontend.reply(waiting_client, reply)


def refusals_of(command: str, reasons: Mapping[str, str]) -> Handlers:
    """Handlers that refuse subcommands. Each key of `reasons` names one or more of them."""

    def refuse(name: str, reason: str, client: Client, args: list[bytes]) -> Error:
        return Error(f"ERR {command.upper()} {name.upper()} is not supported by Everwrite: {reason}")

    return {f"{command}|{name}": partial(refuse, name, reasons[names]) for names in reasons for name in names.split()}


def _time(client: Client, args: list[bytes]) -> object:
    seconds, nanoseconds = divmod(time.time_ns(), 1_000_000_000)
    return [str(seconds), str(nanoseconds // 1000)]
