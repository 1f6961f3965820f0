"""The Redis that a live export writes to. Each transaction includes the checkpoint, so the two never disagree."""

import secrets
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, cast

import msgspec

from everwrite.client.replies import ErrorReply
from everwrite.errors import ConfigError, ConnectionLostError, ServerError
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.types.form_table import BY_EVENT, TYPES, why_without_format
from everwrite.server.common.util.versioned_json import decode_versioned
from everwrite.server.tools.transfer.checkpoint import EXPORT_CHECKPOINT
from everwrite.server.tools.transfer.connection import Connection, Words, is_transient, is_unknown_command, pack
from everwrite.server.tools.transfer.live_export.target_watch import TargetWatch
from everwrite.server.tools.transfer.redis_cluster import is_redirection
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner

__all__ = ["MirrorPosition", "MirrorTarget", "decode_position"]

# Version 2 has `staged` keys, which release 0.5 would finish under the wrong name.
_VERSION: Final = 2
# A primary that has been demoted, or has lost its replicas.
_FAILING_OVER: Final = "READONLY ", "NOREPLICAS "


class MirrorPosition(msgspec.Struct, kw_only=True):
    """The checkpoint; docs/internals/formats/export.md describes the fields."""

    version: int = 1
    run: str = ""
    epoch: int = 0
    region: str = ""
    stores: list[str] = []
    cursor: str = ""
    stale: list[bytes] = []
    sweeps: bool = False
    consistent: bool = False
    as_of_ms: int = 0
    skipped: int = 0
    evicted: int = 0
    libraries: list[bytes] = []
    copying: bool = False
    history: str = ""
    step: int = 0
    layout: int = 0
    checkpoints: list[bytes] = []
    indexes: list[tuple[int, bytes]] = []
    writes: dict[str, int] = {}
    staged: list[bytes] = []
    moved: list[int] = []


def decode_position(stored: bytes, side: str) -> MirrorPosition:
    """Decode the checkpoint of the server that errors call `side`. Raises ConfigError or FormatError."""
    where = f"the key {EXPORT_CHECKPOINT.decode()} of the {side}"
    try:
        return decode_versioned(stored, MirrorPosition, _VERSION, where)
    except msgspec.DecodeError as error:
        raise ConfigError(f"{where} is no checkpoint ({error}): delete it") from None


class MirrorTarget:
    """Raises ConfigError for a server that cannot be a target. With `overwrite`, it may have other writers."""

    def __init__(self, connection: Connection, *, overwrite: bool = False) -> None:
        if connection.is_at_least((7, 0)) is False:
            raise ConfigError(f"{connection.endpoint} is older than Redis 7: export to a file with --for redis-6")
        if connection.info(b"replication").get("role") == "slave" and not connection.in_cluster_mode:
            raise ConfigError(f"{connection.endpoint} is a replica: name its primary")
        self.connection = connection
        self.databases = frozenset(connection.databases)
        self.watch = TargetWatch(connection, overwrite=overwrite)
        self._run, self._epoch = secrets.token_hex(8), 0
        self._stored: bytes | None = None

    def close(self) -> None:
        """Close the connections that it has opened."""

    def scanner(self, report: Report) -> Scanner:
        """A reader of the target's keys."""
        return Scanner(self.connection, report)

    def servers(self) -> Sequence[Connection]:
        """The servers that hold the keys."""
        return [self.connection]

    @cached_property
    def _modules(self) -> set[str]:
        forms = [form for form in TYPES if form.module]
        replies = self.ask(0, [(form.probe, self._run.encode()) for form in forms])
        return {form.module for form, reply in zip(forms, replies, strict=True) if not is_unknown_command(reply)}

    def refusal(self, database: int, kind: str) -> str:
        """Why the target cannot hold a key of a type, as the feed names it; empty if it can."""
        if database not in self.databases:
            return f"the target has no database {database}"
        if (form := BY_EVENT[kind]) is None:
            return why_without_format(kind)
        return f"the target has no {form.module} module" if form.module and form.module not in self._modules else ""

    def ask(self, database: int, commands: Sequence[Words]) -> list[Any]:
        """The replies to reads."""
        return self.connection.pipeline(commands, database) if commands else []

    def count_evictions(self) -> int:
        """The keys that the servers have evicted since they started or reset their statistics."""
        return sum(int(each.info(b"stats").get("evicted_keys", 0)) for each in self.servers())

    def load(self) -> MirrorPosition | None:
        """Read the checkpoint. Raises ServerError if a later export has written it."""
        self._stored = self.connection.call(b"GET", EXPORT_CHECKPOINT, database=0)
        found = None if self._stored is None else decode_position(self._stored, "target")
        self._take_epoch([found] if found else [])
        self.watch.resume(found.writes if found else {})
        return found

    def _take_epoch(self, found: Sequence[MirrorPosition]) -> None:
        # After a failover, the target may be back at the checkpoint of an earlier run.
        if any(each.run != self._run and each.epoch >= self._epoch > 0 for each in found):
            raise ServerError(f"another export has taken over {self.connection.endpoint}")
        self._epoch = self._epoch or max((each.epoch for each in found), default=0) + 1

    def commit(
        self, commands: Mapping[bytes, list[Command]], position: MirrorPosition | None
    ) -> list[tuple[bytes, Command, Any]]:
        """Atomically run the commands of each key, and store `position` or remove the checkpoint.

        Returns the key, the command and the reply of those that got an error or an empty reply. Raises
        ConnectionLostError if the outcome is unknown, or the checkpoint is not as it was left: `load` tells. Raises
        ConfigError if the target has another writer.
        """
        select, stored, watch = self.connection.select, None, self.watch
        queued: list[tuple[bytes, Command]] = [(b"", (b"DEL", EXPORT_CHECKPOINT))]
        for database, keys in groupby(sorted(filter(commands.get, commands), key=itemgetter(0)), itemgetter(0)):
            queued += [(b"", words) for words in select(database) if database]
            queued += [(key, words) for key in keys for words in commands[key]]
        # MULTI is confirmed first: if it were refused, the commands would run one by one.
        info, *_, found, _ = self._exchange(
            [*watch.probe, *select(0), (b"WATCH", EXPORT_CHECKPOINT), (b"GET", EXPORT_CHECKPOINT), (b"MULTI",)]
        )
        if found != self._stored:
            raise self._interrupted("the checkpoint has changed")
        watch.check({str(self.connection.endpoint): info} if watch.probe else {})
        watch.allow(self.connection, (words for _, words in queued))
        if position is not None:
            position.run, position.epoch, position.writes = self._run, self._epoch, watch.expected
            stored = msgspec.json.encode(position)
            queued[0] = b"", (b"SET", EXPORT_CHECKPOINT, stored)
        if (replies := self._exchange([*(words for _, words in queued), (b"EXEC",)])[-1]) is None:
            raise self._interrupted("the checkpoint has changed")
        self._stored = stored
        return [
            (*each, reply)
            for each, reply in zip(queued, replies, strict=True)
            if each[0] and (not reply or type(reply) is ErrorReply)
        ]

    def _exchange(self, commands: Sequence[Command]) -> list[Any]:
        self.connection.send(b"".join(map(pack, cast("Sequence[Words]", commands))))
        replies = self.connection.receive(len(commands))
        self._check(self.connection, replies)
        return replies

    def _check(self, server: Connection, replies: Sequence[Any], *, may_refuse: bool = False) -> None:
        """Raise for the first error; with `may_refuse`, unless it concerns only the key of its command."""
        for error in (each for each in replies if type(each) is ErrorReply):
            cause = ErrorReply(str(error).removeprefix("EXECABORT Transaction discarded because of: "))
            if is_transient(cause) or is_redirection(cause) or str(cause).startswith(_FAILING_OVER):
                raise self._interrupted(str(cause))
            if may_refuse:
                server.check_permission(cause)
            else:
                server.checked(cause)

    def _interrupted(self, cause: str) -> ConnectionLostError:
        # That ends the transaction, and the next connection may reach a new primary.
        self.connection.close()
        self.connection.failure = f"{self.connection.endpoint}: {cause}"
        return ConnectionLostError(self.connection.failure)
