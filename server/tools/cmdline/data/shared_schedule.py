"""Runs a backup schedule in turns with the same command on other hosts; see `BackupSchedules`."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from typing import Final

import msgspec

from everwrite.errors import BackupError, EverwriteError
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.control.operations.backup_schedules import Turn
from everwrite.server.control.operations.transfer_records import SILENCE_MS_MAX
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Repository
from everwrite.server.services.backup.schedule import BACKOFF, BackupPlan, Observer, keep_backing_up
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, current_login
from everwrite.server.tools.cmdline.support.node_api import tls_prefix
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.util.host_port import split_host_port

__all__ = ["SharedSchedule"]

REPORT_SECONDS: Final = 5.0
_FAILURE_LETTERS_MAX: Final = 500


class SharedSchedule:
    """The schedule of the region of `nodes`, at the HTTP `address`, or as a standby that of the region `standby_for`.

    `open_repository` is called for each turn, since a destination no longer retries once a turn has ended.
    """

    def __init__(
        self,
        nodes: Nodes,
        open_repository: Callable[[], Repository],
        observer: Observer,
        address: str,
        standby_for: str | None,
    ) -> None:
        self._nodes, self._open_repository, self._observer = nodes, open_repository, observer
        self._layout = layout = nodes.layout()
        if standby_for not in (None, layout.region, *layout.regions):
            raise BackupError(f"--standby: there is no region {standby_for!r}, only {', '.join(layout.regions)}")
        login, host = current_login(), split_host_port(address.removeprefix("https://"))[0]
        self._node = Endpoint(
            host, layout.redis_port, login.tls if tls_prefix(address) else None, login.credentials, LOGIN_HINT
        )
        self._is_heard = True
        region, runner = standby_for or layout.region, f"{socket.gethostname()} {address} {standby_for or ''}"
        self._turn = Turn(destination=open_repository().url, region=region, runner=runner, is_standby=bool(standby_for))

    def run(self, plan: BackupPlan) -> None:
        """Until an exception interrupts it. Raises as `keep_backing_up`."""
        if not self._turn.is_standby:
            # A mistyped destination must not leave a schedule behind.
            self._open_repository().prepare(self._layout.cluster)
            self._take_turn(plan)
            return
        # The region's own command may be starting too.
        pause_seconds = SILENCE_MS_MAX / 1000
        while True:
            time.sleep(pause_seconds)
            self._turn.failure, self._turn.has_stopped = "", False
            if self._report():
                self._observer.warning(f"taking over the backups of {self._turn.region}")
                self._take_turn(plan)
            # When the destination is down, the standbys must not hide that by taking turns.
            pause_seconds = BACKOFF.longest if self._turn.failure else REPORT_SECONDS / 2

    def _take_turn(self, plan: BackupPlan) -> None:
        ended = threading.Event()

        def keep_reporting() -> None:
            while not ended.wait(REPORT_SECONDS):
                if self._report() is False and self._turn.is_standby:
                    ended.set()

        def note(failure: str) -> None:
            self._turn.failure = failure[:_FAILURE_LETTERS_MAX]

        self._report()
        reporter = threading.Thread(target=keep_reporting, name="backup-turn", daemon=True)
        reporter.start()
        try:
            keep_backing_up(self._nodes, self._open_repository(), plan, self._observer, ended, note)
        finally:
            ended.set()
            reporter.join()
            self._turn.has_stopped = True
            self._report()

    def _report(self) -> bool | None:
        """Whether this command has the turn; None if its node does not answer."""
        try:
            if self._turn.is_standby and not self._turn.has_stopped and self._has_other_keys():
                return False
            with Connection(self._node, lambda _: None, patience_seconds=0) as node:
                has_turn = bool(node.call(b"EW.EXPORT", b"TURN", msgspec.json.encode(self._turn)))
        except EverwriteError as error:
            if self._is_heard:
                self._observer.warning(f"the cluster does not hear of this command's schedule: {error}")
            self._is_heard = False
            return None
        self._is_heard = True
        return has_turn

    def _has_other_keys(self) -> bool:
        """Whether this region has keys that residency rules keep from the schedule's region and its destination."""
        rules = rules_in(self._nodes.settings())
        return bool(excluded(rules, self._turn.region) - excluded(rules, self._layout.region))
