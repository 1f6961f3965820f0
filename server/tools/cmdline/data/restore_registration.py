"""Registers `everwrite restore` with its cluster, as a long operation."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, current_login
from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.util.host_port import split_host_port

if TYPE_CHECKING:
    from everwrite.server.services.backup.capture import Progress
    from everwrite.server.services.backup.restoring import Restore

__all__ = ["RestoreRegistration"]


class RestoreRegistration:
    """Of `job`, at the node with the Redis address `redis`. `source` is the repository as the operator has named it."""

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
            registration.begin(deletes=self._deletes)
            yield
            registration.close()
