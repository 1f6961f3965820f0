"""Runs a backup schedule in turns with the same command on other hosts; see `BackupSchedules`."""

import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from everwrite.errors import BackupError, EverwriteError
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.control.operations.backup_schedules import Turn
from everwrite.server.control.operations.transfer_records import SILENCE_MS_MAX
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Repository
from everwrite.server.services.backup.schedule import BACKOFF, BackupPlan, Health, Observer, keep_backing_up
from everwrite.server.services.backup.snapshots import Snapshots
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, current_login
from everwrite.server.tools.cmdline.support.node_api import tls_prefix
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.util.host_port import split_host_port

__all__ = ["SharedSchedule"]

REPORT_SECONDS: Final = 5.0
# A waiting command renews its snapshots at this interval, and holds the last two. The older one then predates any
# outage that ends another command's turn, so the log archive continues without a gap.
SNAPSHOT_SECONDS: Final = 90.0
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
        self._held: list[Snapshots] = []
        region, runner = standby_for or layout.region, f"{socket.gethostname()} {address} {standby_for or ''}"
        self._turn = Turn(destination=open_repository().url, region=region, runner=runner, is_standby=bool(standby_for))

    def run(self, plan: BackupPlan) -> None:
        """Until an exception interrupts it. The region's own command raises an `EverwriteError` if it cannot start."""
        turn = self._turn
        if not turn.is_standby:
            # A mistyped destination must not leave a schedule behind.
            self._open_repository().prepare(self._layout.cluster)
        # The region's own command may be starting too.
        claim_at, check_at = time.monotonic() + SILENCE_MS_MAX / 1000 * turn.is_standby, -math.inf
        is_starting = not turn.is_standby
        try:
            while True:
                if time.monotonic() >= check_at:
                    self._get_ready(plan)
                    check_at = time.monotonic() + (REPORT_SECONDS if turn.failure else SNAPSHOT_SECONDS)
                # The region's own command also runs if the cluster does not hear of it.
                has_turn = time.monotonic() >= claim_at and self._report()
                if is_starting or (not turn.failure and (has_turn or (has_turn is None and not turn.is_standby))):
                    self._take_turn(plan, is_starting=is_starting)
                    # Commands that fail must not hide that by taking turns.
                    check_at = time.monotonic() + BACKOFF.longest * bool(turn.failure and self._is_heard)
                    is_starting = False
                time.sleep(REPORT_SECONDS / 2)
        finally:
            self._release(keep=0)
            turn.has_stopped = True
            self._report()

    def _get_ready(self, plan: BackupPlan) -> None:
        """Find out whether this command could take the turn, and hold the snapshots that it would begin from."""
        try:
            self._open_repository().check(self._nodes.layout().cluster)
            if plan.archive_seconds is not None:
                self._held.append(Snapshots(self._nodes))
                self._release(keep=2)
        except EverwriteError as error:
            if not self._turn.failure:
                self._observer.warning(f"this command cannot back up: {error}")
            self._turn.failure = str(error)[:_FAILURE_LETTERS_MAX]
        else:
            self._turn.failure = ""

    def _release(self, *, keep: int) -> None:
        while len(self._held) > keep:
            self._held.pop(0).close()

    def _take_turn(self, plan: BackupPlan, *, is_starting: bool) -> None:
        """Until another command has the turn, or the node is lost. That ends the lock and the archiver too."""
        ended, health = threading.Event(), Health()

        def keep_reporting() -> None:
            while not ended.wait(REPORT_SECONDS):
                self._turn.failure = health.problem()[:_FAILURE_LETTERS_MAX]
                has_turn = self._report()
                if has_turn is False or (has_turn is None and not self._has_node()):
                    ended.set()

        if self._turn.is_standby:
            self._observer.warning(f"taking over the backups of {self._turn.region}")
        reporter = threading.Thread(target=keep_reporting, name="backup-turn", daemon=True)
        reporter.start()
        try:
            earlier = self._held[0] if self._held else None
            keep_backing_up(self._nodes, self._open_repository(), plan, self._observer, ended, health, earlier)
        except EverwriteError as error:
            if is_starting:
                raise
            self._observer.warning(f"this command cannot back up: {error}")
            health.failure = str(error)
        finally:
            ended.set()
            reporter.join()
        self._turn.failure = health.failure[:_FAILURE_LETTERS_MAX]
        self._release(keep=0)

    def _has_node(self) -> bool:
        with suppress(EverwriteError):
            return bool(self._nodes.layout())
        return False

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
