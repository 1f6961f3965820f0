"""Backup schedules as long operations. A command beside each node can run one; the cluster says whose turn it is.

Two commands may briefly run a schedule at once, as may both sides of a partition. That only costs an extra backup.
"""

import hashlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.server.control.operations.resumption import COORDINATING
from everwrite.server.control.operations.runner import ABANDONED, UNTIL_WOKEN, LongOperation, Runner
from everwrite.server.control.operations.transfer_records import SILENCE_MS_MAX, Text

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["BackupSchedules", "Turn"]

_SCHEDULE: Final = b"backup/schedule/"


class Turn(msgspec.Struct, kw_only=True):
    """A command's report on the schedule that backs up the keys of `region` to `destination`.

    Attributes:
        runner: Tells the commands apart.
        is_standby: It runs only while no other command does so without a failure.
        failure: Why it cannot back up; empty if it can.
        has_stopped: It is exiting.
        node: The REGION/NODE that received the report, at the Unix time `at_ms`. Both are set by that node.
    """

    destination: Text
    region: Text
    runner: Text
    is_standby: bool = False
    failure: Text = ""
    has_stopped: bool = False
    node: Text = ""
    at_ms: int = 0

    @property
    def name(self) -> str:
        """Of its schedule."""
        return hashlib.sha256(f"{self.region} {self.destination}".encode()).hexdigest()[:10]

    def is_running(self, now_ms: int) -> bool:
        """Whether its command still reports."""
        return not self.has_stopped and now_ms - self.at_ms <= SILENCE_MS_MAX


class BackupSchedules(Runner):
    """Those of the whole cluster, at the `node` REGION/NODE. `written` is called after each change, to replicate it."""

    kind = "backup"

    def __init__(self, store: Database, node: str, written: Callable[[], object]) -> None:
        self._store, self._node, self._written = store, node, written

    def report(self, turn: Turn) -> bool:
        """Store a report if its command has the turn, and return whether it has. Raises `StorageError`."""
        now_ms, entry = self._store.now_ms(), self._store.system_get(_SCHEDULE + turn.name.encode())
        last = msgspec.msgpack.decode(entry, type=Turn) if entry else None
        if last is None or last.runner != turn.runner:
            is_taken = last is not None and last.is_running(now_ms)
            takes_over = not turn.failure and (not turn.is_standby or (last is not None and bool(last.failure)))
            if turn.has_stopped or (is_taken and not takes_over):
                return False
        self._set(turn.name, msgspec.msgpack.encode(replace(turn, node=self._node, at_ms=now_ms)))
        return True

    async def step(self, _nursery: trio.Nursery) -> float:
        """The commands do the work."""
        return UNTIL_WOKEN

    def operations(self) -> Iterator[LongOperation]:
        """One for each schedule, until it is cancelled."""
        for _, entry in self._store.system_items(_SCHEDULE):
            if not entry:
                continue
            turn = msgspec.msgpack.decode(entry, type=Turn)
            if not turn.is_running(self._store.now_ms()):
                phase = f"{'stopped' if turn.has_stopped else 'silent'} at {turn.node}"
                waiting_for, final = {ABANDONED: "start the schedule again on any host"}, None
            elif turn.failure:
                phase = f"failing at {turn.node}: {turn.failure}"
                waiting_for, final = {ABANDONED: "fix that cause"}, "stop its `everwrite backup` commands first"
            else:
                phase = "scheduled" + ", at a standby" * turn.is_standby
                waiting_for, final = {turn.node: COORDINATING}, "stop its `everwrite backup` commands first"
            subject = f"{turn.region} to {turn.destination}"
            yield LongOperation(f"{self.kind}:{turn.name}", subject, phase, 1, 2, waiting_for, final)

    async def cancel(self, name: str) -> None:
        """Forget a schedule. Its backups stay."""
        self._set(name, b"")

    def _set(self, name: str, entry: bytes) -> None:
        self._store.system_set(_SCHEDULE + name.encode(), entry)
        self._written()
