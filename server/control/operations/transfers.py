"""Imports, exports and restores as long operations. Their tools do the work; a node registers and fences them.

A tool attaches each of its connections to its run. Once another run has the claim, or the transfer has ended, every
node closes those connections and refuses to attach new ones.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from everwrite.errors import ConfigError, EverwriteError, ServerError
from everwrite.replica.store import take_timestamp
from everwrite.server.control.operations.backup_schedules import BackupSchedules
from everwrite.server.control.operations.forgotten_deletes import ForgottenDeletes
from everwrite.server.control.operations.resumption import COORDINATING
from everwrite.server.control.operations.runner import ABANDONED, UNTIL_WOKEN, LongOperation, Runner
from everwrite.server.control.operations.transfer_records import Kind, Progress, Transfer, TransferRecords

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.connections.client import Client

__all__ = ["NodeState", "TransferHost", "Transfers"]

POLL_SECONDS: Final = 0.2
# For the nodes that report to learn of a new claim.
FENCE_SECONDS: Final = 5.0
# A lease of the writes until the next report, in units of timestamps.
LEASE: Final = 5000 << 16
RECORDS_MAX: Final = 256
SPANS_MAX: Final = 32


class NodeState(NamedTuple):
    """A node's clock, and the id and run of its attached connections."""

    clock: int
    attached: list[tuple[str, int]]


class TransferHost(NamedTuple):
    """What `Transfers` needs of its node.

    Attributes:
        gather: Gives `Transfers.state` of every node that answers.
        close_client: Closes a connection, given its id.
        delete_key: Deletes a key of database 0.
        has_regional_keys: Tells whether a database or a prefix is regional.
        written: Tells replication that the log has grown.
    """

    region: str
    node: str
    gather: Callable[[], Awaitable[Mapping[str, NodeState]]]
    close_client: Callable[[int], object]
    delete_key: Callable[[bytes], Awaitable[object]]
    has_regional_keys: Callable[[], bool] = bool
    written: Callable[[], object] = tuple


class Transfers:
    """One node's part in all transfers. Methods raise `StorageError`, and `ServerError` for a fenced run."""

    def __init__(self, store: Database, host: TransferHost) -> None:
        self._store, self.host = store, host
        self.records = TransferRecords(store, host.written)
        self.forgotten = ForgottenDeletes(store)
        self._attached: dict[int, tuple[Client, str, int]] = {}
        self.schedules = BackupSchedules(store, f"{host.region}/{host.node}", host.written)
        self.runners = _Imports(self), _Exports(self), _Restores(self), self.schedules

    async def begin(self, transfer: Transfer) -> Transfer:
        """Begin a run, and fence the earlier one. Raises `ConfigError` if it conflicts with another transfer."""
        states = await self.host.gather()
        self._settle_conflicts(transfer, {name for _, attached in states.values() for name, _ in attached})
        self._make_room()
        run = self._newest(states)
        earlier = self.records.get(transfer.id)
        spans = [*earlier.spans, (earlier.run, min(earlier.progress.copied_until, run))] if earlier else []
        spans = [(first, last) for first, last in spans if first < last][-SPANS_MAX:]
        before = earlier.progress if earlier else Progress(writes_until=run, values_until=run)
        progress = Progress(phase="starting", writes_until=before.writes_until, values_until=before.values_until)
        transfer = replace(transfer, run=max(run, earlier.run + 1 if earlier else 0), spans=spans, progress=progress)
        self.records.claim(transfer)
        self._save(transfer)
        next(each for each in self.runners if each.kind == transfer.kind).announce(transfer.id)
        # A lease of the earlier run ends with its fence.
        fenced_at = await self._await_fence(transfer.id) if earlier and before.state == "running" else run
        progress.writes_until = min(before.writes_until, fenced_at)
        progress.values_until = min(before.values_until, fenced_at)
        return transfer

    def attach(self, client: Client, name: str, run: int) -> None:
        """Have a connection closed when its run is fenced."""
        self._check_claim(name, run)
        self._attached[client.id] = client, name, run
        for runner in self.runners:
            runner.wake()

    def report(self, name: str, run: int, progress: Progress) -> None:
        """Store a run's progress. If that ends the transfer, the run is fenced."""
        self._check_claim(name, run)
        transfer = self.records.get(name)
        if transfer is None or transfer.run != run:
            raise ServerError(f"this node does not know this run of {name} yet", code="TRYAGAIN")
        leased_until = take_timestamp(self._store) + LEASE
        if progress.lease != "none":
            progress.writes_until = leased_until
        if progress.lease in ("all", "copy"):
            progress.values_until = leased_until
        if progress.lease == "copy":
            progress.copied_until = leased_until
        transfer.progress = progress
        self._save(transfer)
        if not transfer.is_unfinished:
            self.records.claim(transfer)

    async def cancel(self, name: str) -> None:
        """End a transfer where it is. The keys that it has written stay."""
        if (transfer := self.records.get(name)) is None or not transfer.is_unfinished:
            raise ConfigError(f"{name} has already ended")
        progress = transfer.progress
        progress.state = "cancelled"
        self.records.claim(transfer)
        fenced_at = await self._await_fence(name)
        progress.writes_until = min(progress.writes_until, fenced_at)
        progress.values_until = min(progress.values_until, fenced_at)
        if not self.records.refusal(name, transfer.run).startswith(name):
            return  # a new run has begun meanwhile
        self.records.put(transfer)
        if transfer.checkpoint:
            await self.host.delete_key(transfer.checkpoint.encode())

    async def clock(self) -> int:
        """A timestamp above those of all acknowledged writes at the nodes that answer."""
        return self._newest(await self.host.gather())

    def state(self) -> NodeState:
        """This node's answer to `TransferHost.gather`."""
        attached = self.fence()
        return NodeState(take_timestamp(self._store), attached)

    def fence(self, spared: Client | None = None) -> list[tuple[str, int]]:
        """Close the connections of fenced runs, and return the id and run of the others. `spared` awaits a reply."""
        for client, name, run in [*self._attached.values()]:
            if client is not spared and (client.closed or self.records.refusal(name, run)):
                del self._attached[client.id]
                self.host.close_client(client.id)
        return [(name, run) for _, name, run in self._attached.values()]

    def save_forgotten(self) -> None:
        """Exchange notes of forgotten deletes with the other nodes, for each import that is not running."""
        self.forgotten.load()
        if self.forgotten.has_news:
            imports, now_ms = [each for each in self.records.all() if each.kind == "import"], self._store.now_ms()
            self.forgotten.save([each.progress.writes_until for each in imports if not each.is_running(now_ms)])

    def operations(self, kind: Kind) -> Iterator[LongOperation]:
        """The unfinished transfers of a kind."""
        for each in self.records.all():
            if each.kind != kind or not each.is_unfinished:
                continue
            phase, lag_seconds = each.progress.phase, each.progress.lag_seconds
            done = int(phase in ("following", "catching up", "verifying"))
            if each.is_running(self._store.now_ms()):
                phase += "" if lag_seconds is None else f", lag {lag_seconds:.1f} s"
                waiting_for = {f"{each.region}/{each.node}": COORDINATING}
            else:
                phase = f"{'stopped' if each.progress.state == 'stopped' else 'silent'} while {phase}"
                waiting_for = {ABANDONED: f"repeat `everwrite {kind}` at a node of {each.region} to finish it"}
            sides = (each.region, each.subject) if kind == "export" else (each.subject, each.region)
            yield LongOperation(each.id, " to ".join(sides), phase, done, 2, waiting_for, None)

    def _save(self, transfer: Transfer) -> None:
        transfer.region, transfer.node, transfer.at_ms = self.host.region, self.host.node, self._store.now_ms()
        self.records.put(transfer)

    def _check_claim(self, name: str, run: int) -> None:
        if refusal := self.records.refusal(name, run):
            raise ServerError(refusal, code="FENCED")

    def _newest(self, states: Mapping[str, NodeState]) -> int:
        return max([take_timestamp(self._store), *(clock for clock, _ in states.values())])

    def _settle_conflicts(self, new: Transfer, attached: set[str]) -> None:
        """Raise `ConfigError` for a conflict with a running transfer, and cancel the stopped imports of a flush."""
        new.region = self.host.region
        others = [each for each in self.records.all() if each.id != new.id and each.is_unfinished]
        if self.host.has_regional_keys():  # they are filled region by region
            others = [each for each in others if each.kind != new.kind or each.region == new.region]
        conflicts = [(other, why) for other in others if (why := _conflict(new, other))]
        for other, why in conflicts:
            if other.id in attached:
                raise ConfigError(
                    f"{other.title} is running, and {why}: finish it, or run `everwrite operations --cancel {other.id}`"
                )
        for other, _ in conflicts:
            if other.kind == new.kind == "import":
                other.progress.state = "cancelled"
                self.records.claim(other)

    def _make_room(self) -> None:
        transfers = self.records.all()
        if len(transfers) < RECORDS_MAX:
            return
        idle = [each for each in transfers if not each.is_running(self._store.now_ms())]
        if not idle:
            raise ConfigError(f"{RECORDS_MAX} transfers are running: see `everwrite operations`")
        # The record of an import guards the most data.
        self.records.forget(min(idle, key=lambda each: (each.kind == "import", each.is_unfinished)))

    async def _await_fence(self, name: str) -> int:
        """Wait until no node that answers has a connection of a fenced run, and return the `clock` after that."""
        deadline = trio.current_time() + FENCE_SECONDS
        self.fence()
        while trio.current_time() < deadline:
            runs = {run for _, its in (await self.host.gather()).values() for other, run in its if other == name}
            if not any(self.records.refusal(name, run) for run in runs):
                break
            await trio.sleep(POLL_SECONDS)
        return await self.clock()


def _conflict(new: Transfer, other: Transfer) -> str:
    """Why two transfers cannot run at the same time; empty if they can."""
    if "export" in (new.kind, other.kind):
        return ""
    if new.deletes:
        return f"this {new.kind} would delete its keys"
    # An import deletes only at its start.
    return f"would delete the keys of this {new.kind}" if other.deletes and other.kind == "restore" else ""


class _KindRunner(Runner):
    transfer_kind: Kind

    def __init__(self, transfers: Transfers) -> None:
        self._transfers = transfers

    async def step(self, _nursery: trio.Nursery) -> float | None:
        """Close the connections of fenced runs."""
        return POLL_SECONDS if self._transfers.fence() else UNTIL_WOKEN

    def operations(self) -> Iterator[LongOperation]:
        """Those of all regions."""
        return self._transfers.operations(self.transfer_kind)

    async def cancel(self, name: str) -> None:
        """See `Transfers.cancel`."""
        await self._transfers.cancel(f"{self.kind}:{name}")


class _Imports(_KindRunner):
    kind = transfer_kind = "import"

    async def step(self, _nursery: trio.Nursery) -> float | None:
        """Also save the forgotten deletes."""
        is_attached = bool(self._transfers.fence())
        self._transfers.save_forgotten()
        return POLL_SECONDS if is_attached else None

    async def run(self) -> None:
        """Until cancelled."""
        try:
            await super().run()
        finally:
            with suppress(EverwriteError):
                self._transfers.save_forgotten()


class _Exports(_KindRunner):
    kind = transfer_kind = "export"


class _Restores(_KindRunner):
    kind = transfer_kind = "restore"
