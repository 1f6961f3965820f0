"""Starts erasures, and reports their progress from the marks in the local store."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from secrets import token_hex
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.database_keys import DATABASES, database_number
from everwrite.errors import ConfigError, StorageError
from everwrite.server.commands.handlers.internal.erasures import Erasure, Order, Repeat, Stage, orders_in, post_order
from everwrite.server.common.placement.barrier import participants
from everwrite.server.common.util.cadence import poll_interval
from everwrite.server.control.operations.runner import LongOperation, Runner
from everwrite.server.replication.protocol.reports import origin_names

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.erasure.agent import ErasureAgent
    from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["ErasureStatus", "Erasures"]

_PHASES: Final = {Stage.SWEPT: "delete", Stage.CLEAN: "verify", Stage.PURGED: "purge", Stage.SHREDDED: "rewrite files"}
_OUTSIDE: Final = (
    "earlier backups and archived logs; a restore skips the keys, in another cluster only after the next backup",
    "exports, copies of data directories, and snapshots of volumes",
    "consumers of the change feed, such as the topics of a Kafka sink",
    "the nodes' text logs, whose warnings can name a key",
)


class ErasureStatus(msgspec.Struct):
    """The progress of an erasure. Nodes are REGION/NODE.

    `keys`: how many each node has deleted, or holds in a dry run. `rewritten`: how many of a node's matching keys
    were written again, and stay. `pending`: what each unfinished node is doing; empty while it waits for others.
    `outside`: the copies that an erasure cannot reach. `values_removed`: the pending nodes whose files have only the
    tombstones left.
    """

    id: str
    at_ms: int
    dry_run: bool
    complete: bool
    keys: dict[str, int]
    rewritten: dict[str, int]
    pending: dict[str, str]
    outside: list[str]
    values_removed: list[str]


class Erasures(Runner):
    """Starts erasures, and reports their progress. `kafka`: whether this node replicates through Kafka.

    `selected(number)` is the id of the database that this region's clients get under a number.
    """

    kind = "erasure"
    start_seconds = poll_interval(busy=False)

    def __init__(
        self,
        store: Database,
        membership: Membership,
        agent: ErasureAgent,
        *,
        selected: Callable[[int], int],
        written: Callable[[], object],
        kafka: bool,
    ) -> None:
        self.agent, self._store, self._membership = agent, store, membership
        self._selected, self._written, self._kafka = selected, written, kafka
        if agent.is_suspect:
            self.start_seconds = 0.0

    async def step(self, nursery: trio.Nursery) -> float | None:
        """Advance this node's part of each erasure."""
        return await self.agent.step(nursery)

    def start(
        self, keys: Sequence[bytes], prefix: bytes | None, databases: Collection[int], *, dry_run: bool = False
    ) -> Order:
        """Order the erasure of keys or a prefix, by default in all databases. Raises ConfigError or StorageError."""
        if bool(keys) == (prefix is not None) or prefix == b"":
            raise ConfigError("an erasure needs either keys, or a prefix that is not empty")
        if not all(0 <= number < DATABASES for number in databases):
            raise ConfigError(f"a database has a number from 0 to {DATABASES - 1}")
        for alias in databases:
            if (number := database_number(self._selected(alias))) not in databases:
                raise ConfigError(
                    f"database {alias} is another region's database {number} here, so nothing was erased: name "
                    f"database {number}, which covers the instances of all regions"
                )
        if not self._membership.stores:
            raise ConfigError("this node stores no keys, so nothing was erased: ask a data node")
        name, numbers = token_hex(8), tuple(sorted({*databases}) or range(DATABASES))
        digests = Order.digests_of(name, [prefix] if prefix else keys)
        order = Order(name, self._store.now_ms(), numbers, len(prefix) if prefix else None, digests, dry_run)
        post_order(self._store, order)
        self._store.durable_vector_now()
        self._written()
        if not dry_run:
            self.announce(f"{self.kind}:{name}")
        return order

    def orders(self) -> list[Order]:
        """All erasures except dry runs, oldest first."""
        return [order for order in orders_in(self._store) if not order.dry_run]

    def status(self, name: str) -> ErasureStatus | None:
        """The progress of the erasure with an id; None if this node does not know it.

        A finished erasure is incomplete again while it is repeated.
        """
        status = self._own_status(name)
        for order in orders_in(self._store, repeats=True) if status and status.complete else ():
            repeat = self._own_status(order.id) if isinstance(order, Repeat) and order.of == name else None
            if status and repeat and not repeat.complete:
                return msgspec.structs.replace(status, complete=False, pending=repeat.pending)
        return status

    def _own_status(self, name: str) -> ErasureStatus | None:
        erasure = Erasure(self._store, name)
        if (order := erasure.order()) is None:
            return None
        marks, members = {stage: erasure.marks(stage) for stage in Stage}, self._members()
        reached = {node: max(each * (store in marks[each]) for each in Stage) for node, store in members.items()}
        slowest, last = min(reached.values(), default=0), Stage.SWEPT if order.dry_run else Stage.SHREDDED
        pending, keys, removed = {}, dict[str, int](), []
        for node, stage in () if marks[Stage.COMPLETE] else reached.items():
            if stage < last:
                note = marks[Stage.NOTE].get(members[node])
                pending[node] = (note and note.text) or (self._activity(node, stage) if stage == slowest else "")
                removed += [node] if note and note.values_removed else []
        for mark in (*marks[Stage.SWEPT].values(), *marks[Stage.CLEAN].values()):
            keys[mark.node] = keys.get(mark.node, 0) + mark.keys
        rewritten = {mark.node: mark.keys for mark in marks[Stage.PURGED].values() if mark.keys}
        complete = bool(keys and not pending if order.dry_run else marks[Stage.COMPLETE])
        outside = self._outside({*marks[Stage.SHREDDED], *members.values()})
        return ErasureStatus(name, order.at_ms, order.dry_run, complete, keys, rewritten, pending, outside, removed)

    def problems(self) -> list[str]:
        """One line for each unfinished erasure."""
        lines = []
        with suppress(StorageError):  # a failed store must still report
            for order in self.agent.unfinished():
                if (status := self.status(order.id)) and not status.complete:
                    nodes = "".join(f"; {node} is {text}" for node, text in status.pending.items() if text)
                    lines.append(f"erasure {order.id} is not complete{nodes}")
        return lines

    def operations(self) -> Iterator[LongOperation]:
        """The unfinished erasures."""
        for order in self.agent.unfinished():
            if (status := self.status(order.id)) and not status.complete:
                erasure, stores = Erasure(self._store, order.id), {*self._members().values()}
                done = sum(stores <= erasure.marks(stage).keys() for stage in _PHASES)
                yield LongOperation(
                    f"{self.kind}:{order.id}", "named keys" if order.prefix_bytes is None else "a prefix",
                    [*_PHASES.values(), "finish"][done], done, len(_PHASES),
                    {node: text for node, text in status.pending.items() if text}, "its first step deletes the keys",
                )  # fmt: skip

    def _members(self) -> dict[str, int]:
        """The newest store id of each data node, and 0 for nodes and regions that were never heard of."""
        applied, rings = self._store.applied, self._membership.rings()
        named = sorted(origin_names(self._store).items(), key=lambda each: applied.get(each[0], 0))
        stores = {"/".join(place): origin >> 16 for origin, place in named}
        nodes = participants(rings)
        nodes += [peer.region for peer in self._membership.peers if peer.region not in rings]
        return {node: stores.get(node, 0) for node in sorted(nodes)}

    def _activity(self, node: str, stage: int) -> str:
        peers = [each for each in self._membership.peers if node in (each.region, f"{each.region}/{each.node}")]
        if peers and not any(each.receiver or each.sender for each in peers):
            return "not connected to this node, and has not reported"
        if not stage:
            return "scanning its keys"
        return "working" if self._membership.quiet() else "waiting for all rings to be stable"

    def _outside(self, stores: set[int]) -> list[str]:
        others = {"/".join(place) for origin, place in origin_names(self._store).items() if origin >> 16 not in stores}
        outside = [*_OUTSIDE, *["the Kafka topics that carry replication, until their retention ends"] * self._kafka]
        return outside + [f"any former data directory of {', '.join(sorted(others))}"] * bool(others)
