"""The engine's store with the interface of its slow twin."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import lru_cache
from operator import attrgetter, methodcaller
from typing import Any, Literal

from everwrite.api.database import Database
from everwrite.api.expiry import reap_stable
from everwrite.bindings import access
from everwrite.crdt.batch import decode_batch
from everwrite.crdt.clock import merge
from everwrite.errors import InsufficientRightsError, NotAnIntegerError, OverflowError, WrongTypeError
from everwrite.reconcile import Initiator, Responder
from everwrite.types.bounded_counters import bounded_access
from everwrite.types.hyperloglog import sketch_access
from everwrite.types.lists import sequence_access
from everwrite.types.registers import register_access
from everwrite.types.sorted_sets import sorted_set_access
from everwrite.types.table import KIND_NUMBERS
from tests.reference.model import KeyState
from tests.reference.model_store import USER
from tests.reference.state_format import read_full_state, read_pushed_states
from tests.reference.vocabulary import (
    QUARTER,
    Dot,
    Kind,
    Reading,
    Refusal,
    Reply,
    Request,
    Shown,
    Vector,
    Verb,
    score_of,
)
from tests.simulation.checkers.shadow import Shadow
from tests.support import native

REFUSALS = {
    WrongTypeError: Refusal.WRONG_TYPE,
    NotAnIntegerError: Refusal.NOT_AN_INTEGER,
    OverflowError: Refusal.OVERFLOW,
    InsufficientRightsError: Refusal.NO_RIGHTS,
}


class EngineStore:
    """What replication uses is the database's own; requests and readings are in the reference's words.

    The reference has no lifetime record, and so no TTL that a delete has missed. So requests and `reap` switch the
    record off, except with `keeps_records`.
    """

    def __init__(self, database: Database, *, may_be_damaged: bool = False, keeps_records: bool = False) -> None:
        self.database = database
        self.keeps_records = keeps_records
        # The oracle does not model repairs; tests/simulation/scenarios/expiry.py checks their outcome.
        database.repair_queue.enabled = False
        # Looked up often, by the oracle and by replication.
        self.now_ms = database.wall_ms
        self.origin = database.origin
        self.store_id = database.store_id
        self._applied = database.applied_dict
        # Every other store writes multi-value registers in the way of buckets with siblings.
        self.keeps_siblings = database.store_id % 2 == 0
        if self.keeps_siblings:
            database.set_policies({})
        self.shadow = Shadow(database, lazy=may_be_damaged)

    def set_time(self, wall_ms: int) -> None:
        """Every event begins with this call."""
        self.shadow.step()
        self.database.set_time(wall_ms)

    def digest(self) -> bytes:
        """Every check of convergence makes this call."""
        self.shadow.step(scan=True)
        return self.database.digest()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.database, name)
        if callable(found):
            setattr(self, name, found)  # the next time it is there
        return found

    applied = property(methodcaller("_applied"))
    last_timestamp = property(attrgetter("database.last_timestamp"))
    user_changes = property(attrgetter("database.user_changes"))

    def execute(self, request: Request) -> Reply:
        """Run one operation: its answer, or why it is refused."""
        self.database.enable_lifetime_records(self.keeps_records)
        try:
            return self._execute(request)
        except tuple(REFUSALS) as error:
            return REFUSALS[type(error)]

    def _execute(self, request: Request) -> Reply:
        database, key = self.database, request.key
        if self.keeps_siblings and access.kind(database, key) in ("none", "multi"):
            if request.verb is Verb.MULTI_SET:
                # As a bucket with siblings does it: whoever has seen all of them comes to the same.
                database.resolve(key, request.values[0], database.siblings(key).context)
                return None
            if request.verb in (Verb.GET, Verb.INCREMENT) and access.kind(database, key) == "multi":
                raise WrongTypeError("where there are buckets, these work on siblings, too")
        match request.verb:
            case Verb.GET:
                return access.get(database, key)
            case Verb.SET:
                value = request.values[0]
                assert native.put(database, key, value, request.deadline_ms, keep_ttl=request.keep_deadline)
                return None
            case Verb.DELETE:
                return int(access.delete(database, key))
            case Verb.INCREMENT:
                return access.increment(database, key, request.amount)
            case Verb.EXPIRE:
                return int(native.expire_at(database, key, request.deadline_ms))
            case Verb.PERSIST:
                return int(native.expire_at(database, key, 0))
            case Verb.ADD:
                return access.set_add(database, key, request.names)
            case Verb.REMOVE:
                return access.remove_elements(database, key, "set", request.names)
            case Verb.FIELD_SET:
                pairs = zip(request.names, request.values, strict=True)
                return access.map_set(database, key, [part for pair in pairs for part in pair])
            case Verb.FIELD_REMOVE:
                return access.remove_elements(database, key, "map", request.names)
            case Verb.FIELD_INCREMENT:
                return access.map_increment(database, key, request.names[0], request.amount)

            case Verb.MULTI_SET:
                register_access.multi_set(database, key, request.values[0])
                return None
            case Verb.FLAG_ENABLE:
                register_access.flag_enable(database, key)
                return None
            case Verb.FLAG_DISABLE:
                return int(register_access.flag_disable(database, key))
            case Verb.MAX_UPDATE:
                return register_access.extreme_update(database, key, "max", request.amount)
            case Verb.MIN_UPDATE:
                return register_access.extreme_update(database, key, "min", request.amount)
            case Verb.SKETCH_ADD:
                return int(sketch_access.sketch_add(database, key, request.names))
            case _:
                return execute_ordered(database, request)

    def reading(self, key: bytes) -> Reading:
        """What the key shows."""
        database = self.database
        match access.kind(database, key):
            case "none":
                return None
            case kind:
                return Kind(KIND_NUMBERS[kind]), SHOWN[kind](database, key)

    def context(self, key: bytes) -> Vector:
        """The updates of the key that its state includes."""
        return {
            origin: stamp for origin, stamp in merge(self.kept_context(key), self.database.horizon).items() if stamp
        }

    def kept_context(self, key: bytes) -> Vector:
        """What of the context stands with the key; nothing when the key was collected."""
        context: Vector = self.database.why(key)["context"]
        return context

    def collect(self, members: Collection[int], *, merge_tables: bool) -> bool:
        """Raise the horizon, as far as reports go, and maybe drop what lies behind it. Whether it was raised."""
        before = self.database.horizon
        self.database.collect(members)
        if merge_tables:
            self.compact(keep_log=True)
        return self.database.horizon != before

    def compact(self, *, keep_log: bool = False) -> None:
        """Merge tables only: the oracle must learn of every removal of an expired key, through `reap`."""
        self.database.compact_all(keep_log)

    def key_model(self, key: bytes) -> KeyState:
        """The key's whole state, as the model holds one."""
        named, state = read_full_state(self.database.key_state(USER + key))
        assert named == USER + key
        return state

    def reconcile(self, other: EngineStore) -> None:
        """As the side that asks."""
        asking, answering = Initiator(self.database), Responder(other.database)
        message: bytes | None = asking.start()
        while message is not None:
            message = asking.receive(answering.receive(message))

    @staticmethod
    @lru_cache(maxsize=256)  # the same one goes to several peers
    def pushed_states(batch: bytes) -> list[tuple[bytes, Dot]]:
        """The users' keys whose states go ahead of a change in a batch, and the changes' dots."""
        return [(key[1:], dot) for key, dot in read_pushed_states(decode_batch(batch).body) if key[:1] == USER]

    def reap(self, keys: tuple[bytes, ...], members: Collection[int] | None = None) -> list[tuple[bytes, int]]:
        """Remove keys that are past their deadline: which of `keys`, and the timestamps of these updates.

        With `members`, only those that are stable by their reports.
        """
        self.database.enable_lifetime_records(self.keeps_records)
        before = self.database.last_timestamp
        if members is None:
            self.database.reap_expired()
        else:
            reap_stable(self.database, members)
        if self.database.last_timestamp == before:
            return []
        own = [(key, self.context(key).get(self.origin, 0)) for key in keys]
        return [(key, timestamp) for key, timestamp in own if timestamp > before]


def execute_ordered(database: Database, request: Request) -> Reply:
    """An operation on a sorted set, a bounded counter or a sequence."""
    key, amount, values = request.key, request.amount, request.values
    match request.verb:
        case Verb.SCORE_SET:
            scores = dict(zip(request.names, map(score_of, values), strict=True))
            return sorted_set_access.sorted_set_add(database, key, scores)[0]
        case Verb.SCORE_INCREMENT:
            return sorted_set_access.sorted_set_increment(database, key, request.names[0], amount * QUARTER)
        case Verb.SCORE_REMOVE:
            return access.remove_elements(database, key, "sorted set", request.names)
        case Verb.SCORE_POP:
            popped = sorted_set_access.sorted_set_at(database, key, 0, amount < 0, True)
            return popped[0] if popped else None
        case Verb.BOUNDED_INCREMENT:
            return bounded_access.bounded_increment(database, key, int(values[0]), amount)
        case Verb.BOUNDED_DECREMENT:
            return bounded_access.bounded_decrement(database, key, amount)
        case Verb.BOUNDED_TRANSFER:
            bounded_access.bounded_transfer(database, key, int(request.names[0]), amount)
            return None
        case Verb.ITEM_INSERT:
            made = sequence_access.sequence_insert(database, key, values, amount)
            assert [sequence_access.sequence_get(database, key, name) for name in made] == list(values)
            return None
        case Verb.ITEM_REMOVE:
            removed = sequence_access.sequence_pop(database, key, amount, False)
            return None if removed is None else removed[1]
        case Verb.ITEM_SET:
            return int(sequence_access.sequence_set_at(database, key, amount, False, values[0]))
        case verb:
            raise AssertionError(f"{verb} is unknown")


def show_scores(database: Database, key: bytes) -> tuple[tuple[bytes, float], ...]:
    """What a sorted set shows by its order; its elements, read one by one, must show the same."""
    handle = database.sorted_set(key)
    shown = tuple(handle.items())
    assert len(shown) == len(handle)
    assert tuple(handle.items(reverse=True)) == shown[::-1]
    assert all(handle[member] == score for member, score in shown)
    return shown


def show_rights(database: Database, key: bytes) -> tuple[int, int, tuple[tuple[int, int], ...]]:
    state = bounded_access.bounded_state(database, key)
    assert state is not None
    return state[0], state[1], tuple(state[2].items())


def show_items(database: Database, key: bytes) -> tuple[tuple[bytes, bytes], ...]:
    handle = database.sequence(key)
    shown = tuple(handle.items())
    assert len(shown) == len(handle)
    assert [handle[index] for index in range(len(shown))] == [value for _, value in shown]
    assert list(reversed(handle)) == [value for _, value in reversed(shown)]
    return shown


def show_string(database: Database, key: bytes) -> bytes:
    value = access.get(database, key)
    assert value is not None
    return value


def show_set(database: Database, key: bytes) -> frozenset[bytes]:
    elements = list(database.set(key))
    assert len(elements) == access.cardinality(database, key, "set")
    return frozenset(elements)


def show_map(database: Database, key: bytes) -> tuple[tuple[bytes, bytes], ...]:
    fields = tuple(database.map(key).items())
    assert len(fields) == access.cardinality(database, key, "map")
    return fields


def show_extreme(database: Database, key: bytes, of: Literal["max", "min"]) -> int:
    value = register_access.extreme_value(database, key, of)
    assert value is not None
    return value


SHOWN: dict[str, Callable[[Database, bytes], Shown]] = {
    "string": show_string,
    "set": show_set,
    "map": show_map,
    "multi": register_access.multi_values,
    "flag": register_access.flag_enabled,
    "max": lambda database, key: show_extreme(database, key, "max"),
    "min": lambda database, key: show_extreme(database, key, "min"),
    "hyperloglog": lambda database, key: sketch_access.sketch_count(database, [key]),
    "sorted set": show_scores,
    "bounded counter": show_rights,
    "sequence": show_items,
}
