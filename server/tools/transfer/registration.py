"""A tool's side of the life cycle of a transfer: registering, reporting, and closing."""

import threading
import zlib
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Self

import msgspec

from everwrite.client.replies import ErrorReply
from everwrite.errors import ConfigError, EverwriteError, ProtocolError, ServerError
from everwrite.server.control.operations.transfer_records import (
    Activity,
    Kind,
    Lease,
    Progress,
    Survey,
    Transfer,
)
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.report import Report

__all__ = ["Registration"]

REPORT_SECONDS = 1.0
# A report is given up after this time, since the next one replaces it.
_PATIENCE_SECONDS: Final = 3.0
_LEASES: Final = ("none", "deletes", "all", "copy")
_MISSING_GUARDS: Final = {
    "import": "it cannot be cancelled, and does not notice what an application deletes, or writes while it runs",
    "export": "it cannot be cancelled, and a later --flush does not notice that the target is in use",
    "restore": "it cannot be cancelled, and does not notice a running import",
}


class Registration:
    """The transfer of a `kind` between the cluster of `node` and `subject`, which `identity` also recognizes.

    As a context manager it leaves a run that has begun, but was not closed, as stopped. If the cluster cannot register
    transfers, `report` gets a warning, and the methods do nothing. They raise what `Connection.call` raises.

    Attributes:
        survey: The cluster's transfers at the start; None if it cannot register them.
        earlier: The last run of this transfer, if there was one.
        subject: The name under which the cluster knows the other side.
        progress: What the next report says. `lease` is the way to change its lease.
    """

    def __init__(self, node: Endpoint, kind: Kind, subject: str, identity: str, report: Report) -> None:
        self._kind, self._identity, self._report = kind, identity, report
        self._command = b"EW.EXPORT" if kind == "export" else b"EW.IMPORT"
        self._connection = Connection(node, lambda _: None)
        self._lock, self._done = threading.RLock(), threading.Event()
        self._reporter = threading.Thread(target=self._keep_reporting, name="reports", daemon=True)
        self._run: tuple[bytes, bytes] | None = None
        self._fenced: ServerError | None = None
        self._is_writing = self._has_written = False
        self._granted: Lease = "none"
        self.progress = Progress()
        self.subject = subject
        self.survey: Survey | None = None
        self.earlier: Transfer | None = None

    def __enter__(self) -> Self:
        try:
            self._read_survey()
        except BaseException:
            self._connection.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._done.set()
        if self._run and self.progress.state == "running":
            self.progress.state, self._connection.patience_seconds = "stopped", _PATIENCE_SECONDS
            with suppress(EverwriteError):  # the cluster notices the silence
                self._send_report(keeps_lease=self._is_writing)
        with self._lock:
            self._connection.close()

    @property
    def id(self) -> str:
        """As `everwrite operations` shows it; empty until the run has begun."""
        return self._run[0].decode() if self._run else ""

    @property
    def run(self) -> int:
        """The timestamp at which the run began; 0 until then."""
        return int(self._run[1]) if self._run else 0

    def begin(self, *attached: Connection, deletes: bool = False, evicts: bool = False, checkpoint: str = "") -> None:
        """Begin a run, whose fence closes the `attached` connections. Raises ConfigError for a conflict."""
        if self.survey is None or self._run:
            return
        wanted = Transfer(
            kind=self._kind,
            subject=self.subject,
            identity=self._identity,
            deletes=deletes,
            evicts=evicts,
            checkpoint=checkpoint,
        )
        [reply] = self._connection.pipeline([(self._command, b"BEGIN", msgspec.json.encode(wanted))])
        if isinstance(reply, ErrorReply) and str(reply).startswith("CONFLICT "):
            raise ConfigError(f"nothing was changed: {str(reply).partition(' ')[2]}")
        transfer = self._decode(self._connection.checked(reply), Transfer)
        self.progress, self._run = transfer.progress, (transfer.id.encode(), b"%d" % transfer.run)
        for each in self._connection, *attached:
            each.greet((self._command, b"ATTACH", *self._run))
        self._reporter.start()

    def clock(self) -> int:
        """A timestamp above those of all acknowledged writes; 0 if the cluster cannot register transfers."""
        with self._lock:
            return int(self._connection.call(self._command, b"CLOCK")) if self.survey else 0

    def has_lost_deletes(self, timestamp: int) -> bool:
        """Whether the cluster has forgotten more deletes since an earlier run's last write than it has notes of."""
        with self._lock:
            return int(self._connection.call(self._command, b"FORGOTTEN")) > timestamp

    def lease(self, lease: Lease) -> None:
        """Announce writes, so that after a crash no later run takes them for an application's. "none" ends them."""
        with self._lock:
            self._is_writing, self._has_written = lease != "none", True
            if lease == "none" and self.progress.lease == "copy":
                self.progress.lease = self._granted = "all" if self._granted == "copy" else "none"
            if _LEASES.index(lease) > _LEASES.index(self.progress.lease):
                self.progress.lease = lease
            if _LEASES.index(lease) > _LEASES.index(self._granted):
                self._send_report(keeps_lease=True)

    def revoke(self) -> None:
        """End the lease with the next report, which then has the timestamps of `progress`."""
        with self._lock:
            self._is_writing = self._has_written = False

    def check(self) -> None:
        """Raise ServerError if a report has found the run fenced."""
        if self._fenced:
            raise self._fenced

    def close(self, peers: Sequence[Activity] = ()) -> None:
        """End the transfer. The cluster refuses the attached connections from then on."""
        with self._lock:
            self._done.set()
            self.progress.state, self.progress.peers = "closed", [*peers]
            self._send_report(keeps_lease=False)

    def _read_survey(self) -> None:
        if self._connection.server_info and "everwrite_version" not in self._connection.server_info:
            return
        [reply] = self._connection.pipeline([(self._command, b"SURVEY")])
        if isinstance(reply, ErrorReply):
            cause = str(reply).removeprefix("ERR ")
            if cause.startswith("NOPERM"):
                cause = f"the user lacks +{self._command.decode().lower()}"
            self._report.warn(
                f"the cluster does not know of this {self._kind} ({cause}), so {_MISSING_GUARDS[self._kind]}"
            )
            return
        self.survey = self._decode(reply, Survey)
        same = [each for each in self.survey.transfers if each.kind == self._kind]
        named = [each for each in same if self.subject in (each.subject, each.subject.rpartition(" #")[0])]
        found = [each for each in named if not self._is_namesake(each, self.survey)]
        found += [each for each in same if self._identity and each.identity == self._identity]
        self.earlier = max(found, key=lambda each: each.run, default=None)
        if self.earlier:
            self.subject = self.earlier.subject
        elif named:
            self.subject += f" #{zlib.crc32(self._identity.encode()):08x}"

    def _is_namesake(self, other: Transfer, survey: Survey) -> bool:
        """Whether the same name means another server or file there, as `localhost` does on another host."""
        if not self._identity or other.identity in ("", self._identity):
            return False
        if self._kind == "export":
            return other.region != survey.region
        # A follower's source may have failed over, and its checkpoint has the address as its name.
        return other.is_running(survey.now_ms) and other.progress.phase not in ("following", "catching up")

    def _decode(self, reply: Any, kind: Any) -> Any:
        try:
            return msgspec.json.decode(reply, type=kind)
        except (msgspec.DecodeError, TypeError) as error:
            raise ProtocolError(f"the reply to {self._command.decode()} is malformed: {error}") from None

    def _keep_reporting(self) -> None:
        while not self._done.wait(REPORT_SECONDS) and not self._fenced:
            with self._lock, suppress(EverwriteError):
                if self._done.is_set():
                    return
                patience_seconds, self._connection.patience_seconds = self._connection.patience_seconds, 0
                try:
                    self._send_report(keeps_lease=self._is_writing or self._has_written)
                finally:
                    self._connection.patience_seconds, self._has_written = patience_seconds, False

    def _send_report(self, *, keeps_lease: bool) -> None:
        if self._run is None:
            return
        with self._lock:
            progress, state = self.progress, self._report.counters()
            progress.phase, progress.lag_seconds = state["phase"], state["lag_seconds"]
            progress.lease, self._granted = progress.lease if keeps_lease else "none", "none"
            try:
                self._connection.call(self._command, b"REPORT", *self._run, msgspec.json.encode(progress))
            except ServerError as error:
                self._fenced = error if error.code == "FENCED" else None
                raise
            self._granted = progress.lease
