"""Registers `everwrite restore` with its cluster, as a long operation, and carries the writes that its fence covers."""

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from everwrite.client.replies import ErrorReply, error_of
from everwrite.crdt.database_keys import DATABASES
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, current_login
from everwrite.server.tools.cmdline.support.node_api import REDIS_SECONDS
from everwrite.server.tools.transfer.connection import Connection, Endpoint, Words, pack
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.util.host_port import split_host_port

if TYPE_CHECKING:
    from everwrite.server.services.backup.capture import Progress
    from everwrite.server.services.backup.key_writer import Send
    from everwrite.server.services.backup.restoring import Restore

__all__ = ["RestoreRegistration"]


class RestoreRegistration:
    """Registers `job` at the Redis address `redis`. `source` is the repository as the operator has named it."""

    def __init__(
        self, redis: str, source: str, job: Restore, progress: Progress, warn: Callable[[str], None], *, tls: bool
    ) -> None:
        login, scope = current_login(), job.scope
        node = Endpoint(*split_host_port(redis), login.tls if tls else None, login.credentials, LOGIN_HINT)
        is_whole = not scope.prefix and len(scope.databases) == DATABASES
        # Restores of different keys may run side by side. The prefix itself may be personal data.
        part = "" if is_whole else f", part {zlib.crc32(bytes(scope.databases) + b' ' + scope.prefix):08x}"
        subject = f"{source if '://' in source else Path(source).absolute()} ({scope.region}{part})"
        self._progress, self._warn, self._deletes = progress, warn, is_whole and job.existing == "replace"
        self._report = Report(lambda _: None)
        self._registration = Registration(node, "restore", subject.encode(errors="replace").decode(), "", self._report)
        self._connection = Connection(node, lambda _: None)
        self._has_selected = False  # a user of database 0 may lack SELECT

    def close(self) -> None:
        """Close the connection of `writer_of`."""
        self._connection.close()

    def writer_of(self, database: int) -> Send:
        """Sends to a database, until the cluster has fenced the restore."""
        return partial(self._send, database)

    def progress(self, activity: str, done: int, total: int) -> None:
        """Show and report the progress. Raises ServerError once the restore is cancelled."""
        self._registration.check()
        self._report.begin(f"{activity}, {done:,} of {total:,}")
        self._progress(activity, done, total)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Around the restore's changes. Raises ConfigError if it conflicts with another transfer."""
        with self._registration as registration:
            for text in self._report.warnings:
                self._warn(text)
            registration.begin(self._connection, deletes=self._deletes)
            yield
            registration.close()

    def _send(self, database: int, commands: Sequence[Words]) -> list[Any]:
        connection = self._connection
        try:
            # Confirmed first, or the commands could run in another database. The connection may be new.
            settings = [(b"EW.CONSISTENCY", b"LOCAL_QUORUM"), (b"EW.DEADLINE", b"%d" % (REDIS_SECONDS * 1000), b"EACH")]
            if database or self._has_selected:
                self._has_selected = True
                settings.append((b"SELECT", b"%d" % database))
            connection.send(b"".join(map(pack, settings)))
            level, _, *selected = connection.receive(len(settings))
            for reply in (level, *selected):
                if isinstance(reply, ErrorReply):
                    raise error_of(str(reply))[0]
            connection.send(b"".join(map(pack, commands)))
            replies = connection.receive(len(commands))
        except BaseException:
            connection.close()  # replies may be outstanding
            raise
        return [error_of(str(each))[0] if isinstance(each, ErrorReply) else each for each in replies]
