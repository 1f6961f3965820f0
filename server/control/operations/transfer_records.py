"""The system entries of imports, exports and restores; docs/internals/formats/transfers.md has their format."""

import hashlib
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from everwrite.api.database import Database

__all__ = ["Activity", "Kind", "Lease", "Progress", "State", "Survey", "Transfer", "TransferRecords"]

Kind = Literal["import", "export", "restore"]
State = Literal["running", "stopped", "closed", "cancelled"]
# The writes that a tool may send before its next report.
Lease = Literal["none", "deletes", "all", "copy"]
Text = Annotated[str, msgspec.Meta(max_length=4096)]
Timestamp = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]

# A running tool reports every second.
SILENCE_MS_MAX: Final = 15_000
_RECORD: Final = b"transfer/record/"
_CLAIM: Final = b"transfer/claim/"


class Activity(msgspec.Struct, frozen=True):
    """The counters of a Redis process that tell whether it has been written; for a file, `run_id` is its checksum.

    Attributes:
        writes: The calls of write commands, including those that have changed nothing.
        unsaved: The changes since the snapshot of the Unix time `saved_at`; -1 if the server does not tell.
        is_complete: Whether the data cannot change without these counters.
    """

    run_id: Text
    writes: Timestamp = 0
    unsaved: Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)] = -1
    saved_at: Timestamp = 0
    is_complete: bool = True


class Progress(msgspec.Struct, kw_only=True):
    """A tool's report. Timestamps are those of the cluster's hybrid logical clock.

    Attributes:
        writes_until: No write of the transfer is newer.
        values_until: The same, without its deletes of keys.
        copied_until: The end of this run's full copy; 0 if it has made none.
        peers: The source when an import closed with both sides equal, or the expected counts of an export's target.
        libraries: The CRC-32 of each function library in the cluster that an import has loaded.
    """

    state: State = "running"
    phase: Text = ""
    lag_seconds: float | None = None
    writes_until: Timestamp = 0
    values_until: Timestamp = 0
    copied_until: Timestamp = 0
    lease: Lease = "none"
    peers: Annotated[list[Activity], msgspec.Meta(max_length=1024)] = []
    libraries: list[int] = []


class Transfer(msgspec.Struct, kw_only=True):
    """The latest run of a transfer.

    Attributes:
        subject: The other side: an address or a path. With `kind`, it names the transfer.
        identity: Recognizes that side under another name: a run ID or a checksum. Empty if it is unknown.
        deletes: Whether it deletes keys that its source lacks.
        evicts: Whether a limit of the cluster could evict its keys.
        checkpoint: The key of the cluster's database 0 from which it resumes; empty if there is none.
        run: The timestamp at which this run began, which also names the run.
        spans: The first and last timestamp of the full copies of earlier runs.
        node: The node that received the last report, at the Unix time `at_ms`.
    """

    kind: Kind
    subject: Text
    identity: Text = ""
    deletes: bool = False
    evicts: bool = False
    checkpoint: Text = ""
    run: Timestamp = 0
    spans: list[tuple[int, int]] = []
    region: str = ""
    node: str = ""
    at_ms: int = 0
    progress: Progress = msgspec.field(default_factory=Progress)

    @property
    def id(self) -> str:
        """As `everwrite operations` shows it."""
        return f"{self.kind}:{hashlib.sha256(self.subject.encode()).hexdigest()[:10]}"

    @property
    def title(self) -> str:
        """For messages."""
        return f"the {self.kind} {'to' if self.kind == 'export' else 'from'} {self.subject}"

    @property
    def is_unfinished(self) -> bool:
        """Whether it is neither closed nor cancelled."""
        return self.progress.state in ("running", "stopped")

    def is_running(self, now_ms: int) -> bool:
        """Whether its tool still reports."""
        return self.progress.state == "running" and now_ms - self.at_ms <= SILENCE_MS_MAX


class Survey(msgspec.Struct):
    """What a node tells a tool. `flushed_ms`: the Unix time of each database's last flush."""

    region: str
    now_ms: int
    transfers: list[Transfer]
    flushed_ms: dict[int, int]


class _Claim(msgspec.Struct, frozen=True):
    run: int = 0
    is_open: bool = False


class TransferRecords:
    """Reads and writes the records. `written` starts their replication. Methods raise `StorageError`.

    The claim, which names the one run that may write, is an entry of its own: the last writer of an entry wins, and a
    concurrent report must not undo a cancellation.
    """

    def __init__(self, store: Database, written: Callable[[], object]) -> None:
        self._store, self._written = store, written

    def all(self) -> list[Transfer]:
        """The transfers of all regions, oldest report first."""
        found = [self._decode(entry) for _, entry in self._store.system_items(_RECORD) if entry]
        return sorted(found, key=lambda each: each.at_ms)

    def get(self, name: str) -> Transfer | None:
        """The transfer with this id."""
        entry = self._store.system_get(_RECORD + name.encode())
        return self._decode(entry) if entry else None

    def put(self, transfer: Transfer) -> None:
        """Store a record."""
        self._set(_RECORD + transfer.id.encode(), msgspec.msgpack.encode(transfer))

    def forget(self, transfer: Transfer) -> None:
        """Drop a record. Its claim stays."""
        self._set(_RECORD + transfer.id.encode(), b"")

    def claim(self, transfer: Transfer) -> None:
        """Fence all earlier runs, and this one too unless it is unfinished."""
        claim = _Claim(transfer.run, transfer.is_unfinished)
        self._set(_CLAIM + transfer.id.encode(), msgspec.msgpack.encode(claim))

    def refusal(self, name: str, run: int) -> str:
        """Why a run is fenced; empty if it is not. The claim of a new run may not have arrived yet."""
        claim = self._claim(name)
        if claim.run > run:
            return f"another {name.partition(':')[0]} has taken over"
        return f"{name} was closed or cancelled" if claim.run == run and not claim.is_open else ""

    def _set(self, name: bytes, entry: bytes) -> None:
        self._store.system_set(name, entry)
        self._written()

    def _claim(self, name: str) -> _Claim:
        entry = self._store.system_get(_CLAIM + name.encode())
        return msgspec.msgpack.decode(entry, type=_Claim) if entry else _Claim()

    def _decode(self, entry: bytes) -> Transfer:
        transfer = msgspec.msgpack.decode(entry, type=Transfer)
        claim = self._claim(transfer.id)
        if transfer.is_unfinished and claim.run >= transfer.run and not claim.is_open:
            transfer.progress.state = "cancelled"
        return transfer
