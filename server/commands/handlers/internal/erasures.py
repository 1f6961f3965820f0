"""The system entries of erasures, and EW.ERASE. docs/internals/protocols/erasure.md has the protocol."""

import enum
from collections.abc import Callable, Iterable
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings.access import system_get, system_items, system_set
from everwrite.crdt.database_keys import LATE_MARK, client_key, database_number, database_of, recorded_key
from everwrite.replica.space.erasing import OTHER_STORES, delete_if_old, has_old_writes
from everwrite.server.commands.resp.arguments import CommandError

if TYPE_CHECKING:
    from everwrite.replica.store import Store
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["POSTED", "Erasure", "Mark", "Order", "Repeat", "Stage", "orders_in", "post_order", "run_erase"]

_MARKS: Final = b"erasure/mark/"
_ORDERS: Final = b"erasure/order/"
# Each store's latest order. The names sort so that a resync brings marks first, and these last.
POSTED: Final = b"erasure/posted/"
_DIGEST_BYTES: Final = 16


class Stage(enum.IntEnum):
    """What a node's mark says. A node begins each stage after SWEPT once all nodes have marked the previous one."""

    NOTE = 0  # no stage: what it is waiting for
    SWEPT = 1  # it has deleted the keys that it had; its later writes are new data
    CLEAN = 2  # it holds no earlier write of any node
    PURGED = 3  # nor a tombstone
    SHREDDED = 4  # nor a file with their bytes
    COMPLETE = 5  # it has seen all nodes finish


class Order(msgspec.Struct, frozen=True):
    """The keys to erase, as hashes salted with `id`: of whole names, or of their first `prefix_bytes`."""

    id: str
    at_ms: int
    databases: tuple[int, ...]
    prefix_bytes: int | None
    digests: bytes
    dry_run: bool = False

    @staticmethod
    def digests_of(salt: str, names: Iterable[bytes]) -> bytes:
        """The `digests` of the order with the id `salt`."""
        return b"".join(sorted({_digest(salt.encode(), name) for name in names}))

    @property
    def salt(self) -> str:
        """What the names were hashed with."""
        return self.id

    def matcher(self) -> Callable[[bytes], bool]:
        """A test of stored keys. It covers all regional instances, and the records of EW.ONCE and of late writes."""
        digests = {self.digests[at : at + _DIGEST_BYTES] for at in range(0, len(self.digests), _DIGEST_BYTES)}
        salt = self.salt.encode()

        def matches(key: bytes) -> bool:
            number = 0
            if key.startswith(b"\0"):
                key = recorded_key(key)
                number, key = database_number(database_of(key)), client_key(key)
            return number in self.databases and _digest(salt, key[: self.prefix_bytes]) in digests

        return matches


class Repeat(Order, frozen=True):
    """Erases the writes of the erasure `of` again, because a node has returned with an earlier copy of its data.

    `cuts`: pairs of a store id or `OTHER_STORES`, and the timestamp after which its writes stay.
    """

    of: str = ""
    cuts: tuple[tuple[int, int], ...] = ()

    @property
    def salt(self) -> str:
        """What the names were hashed with."""
        return self.of


class Mark(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's entry for a stage. `keys`: those that it has deleted, or from PURGED on found to be written again.

    `values_removed`, in a note: it has rewritten its files ahead of the other nodes.
    """

    node: str
    keys: int = 0
    text: str = ""
    values_removed: bool = False


_cached_matcher: Final = lru_cache(maxsize=4)(Order.matcher)


def _digest(salt: bytes, name: bytes) -> bytes:
    return blake2b(salt + name, digest_size=_DIGEST_BYTES).digest()


def post_order(store: Store, order: Order) -> None:
    """Log an order. Raises StorageError."""
    system_set(store, _ORDERS + order.id.encode(), msgspec.msgpack.encode(order))
    system_set(store, POSTED + b"%012x" % store.store_id, order.id.encode())


def orders_in(store: Store, *, repeats: bool = False) -> list[Order]:
    """The operators' orders, or all with `repeats`, oldest first. Raises StorageError."""
    orders = (_decode_order(entry) for _, entry in system_items(store, _ORDERS))
    return sorted((each for each in orders if repeats or not isinstance(each, Repeat)), key=lambda each: each.at_ms)


def _decode_order(entry: bytes) -> Order:
    repeat = msgspec.msgpack.decode(entry, type=Repeat)
    return repeat if repeat.of else msgspec.msgpack.decode(entry, type=Order)


class Erasure:
    """What a store knows about the erasure with an id. Methods raise StorageError."""

    def __init__(self, store: Store, name: str) -> None:
        self._store, self._name = store, name.encode()

    def order(self) -> Order | None:
        """None if it has not arrived."""
        entry = system_get(self._store, _ORDERS + self._name)
        return None if entry is None else _decode_order(entry)

    def marks(self, stage: Stage) -> dict[int, Mark]:
        """The marks of a stage, by store id."""
        entries = system_items(self._store, self._prefix(stage))
        return {int(name[-12:], 16): msgspec.msgpack.decode(entry, type=Mark) for name, entry in entries}

    def own_stage(self) -> int:
        """The last stage that this store has marked."""
        return max((each for each in Stage if self._store.store_id in self.marks(each)), default=0)

    def positions(self, stage: Stage) -> dict[int, int]:
        """The dots of the marks of a stage, as a version vector."""
        names = (name for name, _ in system_items(self._store, self._prefix(stage)))
        return dict(written[:2] for name in names if (written := self._store.system_write(name)))

    def mark(self, stage: Stage, mark: Mark) -> None:
        """Log this store's mark."""
        system_set(self._store, self._prefix(stage) + b"%012x" % self._store.store_id, msgspec.msgpack.encode(mark))

    def cuts_for(self, key: bytes) -> dict[int, int] | None:
        """By store id, the timestamp after which writes to a matching key stay. None once nothing more is deleted."""
        if system_items(self._store, self._prefix(Stage.PURGED)):
            return None
        if cuts := self._repeated_cuts:
            return {OTHER_STORES: cuts[OTHER_STORES]} if key.startswith(LATE_MARK) else cuts
        # A late record is written long after the writes that it holds.
        swept = {} if key.startswith(LATE_MARK) else self.positions(Stage.SWEPT)
        return {origin >> 16: timestamp for origin, timestamp in swept.items()}

    def deletes(self, key: bytes) -> bool:
        """Whether a matching key has to go."""
        if not has_old_writes(self._store, key, {}):
            return False
        return (cuts := self.cuts_for(key)) is not None and has_old_writes(self._store, key, cuts)

    def repeat(self, order: Order, name: str, at_ms: int) -> Repeat:
        """An order with the id `name` that erases the same writes. This erasure must have a mark."""
        cuts = self._repeated_cuts
        if not cuts:
            swept, purged = self.positions(Stage.SWEPT), self.positions(Stage.PURGED)
            # Former members have no mark, and neither have stores that joined later.
            end = min(purged.values()) if purged else max(max(self.positions(s).values(), default=0) for s in Stage)
            cuts = {origin >> 16: min(timestamp, end) for origin, timestamp in swept.items()} | {OTHER_STORES: end}
        return Repeat(
            name, at_ms, order.databases, order.prefix_bytes, order.digests, of=order.salt, cuts=tuple(cuts.items())
        )

    @cached_property
    def _repeated_cuts(self) -> dict[int, int]:
        order = self.order()
        return dict(order.cuts) if isinstance(order, Repeat) else {}

    def _prefix(self, stage: Stage) -> bytes:
        return b"%s%s/%d/" % (_MARKS, self._name, stage)


def run_erase(call: StoreCall) -> object:
    """EW.ERASE key stored-key id. The leader decides again, since the sender's replica may lag behind a new value."""
    key, erasure = call.args[2], Erasure(call.store, call.args[3].decode(errors="replace"))
    if not key.endswith(call.args[1]):
        raise CommandError("ERR EW.ERASE: the stored key is another key")
    if (order := erasure.order()) is None or order.dry_run:
        raise CommandError("ERR EW.ERASE: this node knows no such erasure; `everwrite erase` starts one")
    if not _cached_matcher(order)(key):
        raise CommandError("ERR EW.ERASE: the erasure does not cover this key")
    return int((cuts := erasure.cuts_for(key)) is not None and delete_if_old(call.store, key, cuts))
