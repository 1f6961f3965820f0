"""A small in-memory store with all that replication needs of one: the pure tests' stand-in for the engine."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from everwrite.crdt.digest import partition_of
from everwrite.crdt.need import Need
from everwrite.errors import ClockDriftError, GapError, LogCutError, ProtocolError, StorageError
from everwrite.replica.identity import Predecessor
from everwrite.replica.repair.read_repair import Conversation

EPOCH_MS = 1_700_000_000_000
_ENCODER = msgspec.json.Encoder()
_QUESTION = msgspec.json.Decoder(tuple[bytes, dict[int, int]])


class Change(msgspec.Struct, array_like=True, frozen=True):
    """One last-writer-wins update. `builds_on` is a dot that the receiver's key must have seen, or None."""

    origin: int
    timestamp: int
    before: int  # the timestamp of the origin's update before this one
    key: bytes
    value: bytes
    builds_on: tuple[int, int] | None = None


class Envelope(msgspec.Struct, array_like=True, frozen=True):
    """What a batch of this store is: changes, or whole entries and the vector that they bring the receiver to.

    `spans`: from where to where in each origin's updates the changes take the receiver; `selected`: some between were
    left out.
    """

    changes: list[Change]
    entries: dict[bytes, tuple[int, int, bytes, dict[int, int]]]
    claim: dict[int, int]
    spans: dict[int, tuple[int, int]] = {}
    selected: bool = False


def is_wanted(key: bytes, partitions: bytes | None, bits: int) -> bool:
    """Whether a bitmap has the partition of a key; what is the system's own goes everywhere."""
    if partitions is None or key.startswith(b"\0"):
        return True
    number = partition_of(key, bits)
    return bool(partitions[number >> 3] >> (number & 7) & 1)


@dataclass
class Entry:
    timestamp: int = 0
    origin: int = 0
    value: bytes = b""
    context: dict[int, int] = field(default_factory=dict)


class FakeStore:
    """A last-writer-wins map with a log; one list is both the log and, up to `durable`, the disk.

    System names are keys that begin with NUL.
    """

    failed_with = None

    def __init__(self, store_id: int, clock: Callable[[], int], *, max_clock_drift_ms: int = 500) -> None:
        self.store_id = store_id
        self.incarnation = 1
        self.clock = clock
        self.max_clock_drift_ms = max_clock_drift_ms
        self.durability = "always"
        self.log: list[Change] = []
        self.log_start = 0
        self.durable = 0
        # Where the log lacks updates of these origins up to these timestamps that were left out of a batch.
        self.gaps: list[tuple[int, dict[int, int]]] = []
        self.entries: dict[bytes, Entry] = {}
        self.large: set[bytes] = set()
        self.applied: dict[int, int] = {}
        self.durable_applied: dict[int, int] = {}
        self.damaged_origin = 0
        self.predecessor = Predecessor()
        self.hlc = 0
        self.user_changes = 0
        self.commits = 0
        self.resyncs = 0
        self.fail_commits = False
        self.portions = 0  # of what the next claim takes
        self._supplied: dict[tuple[int, int], Entry] = {}

    @property
    def origin(self) -> int:
        return self.store_id << 16 | self.incarnation

    @property
    def last_timestamp(self) -> int:
        return self.applied.get(self.origin, 0)

    def applied_dict(self) -> dict[int, int]:
        return dict(self.applied)

    def now_ms(self) -> int:
        return self.clock()

    def statistics(self) -> dict[str, int]:
        return {"local_changes": self.local_changes}

    @property
    def local_changes(self) -> int:
        return sum(change.origin == self.origin for change in self.log)

    def set(self, key: bytes, value: bytes, builds_on: tuple[int, int] | None = None) -> int:
        """Write and commit; the timestamp."""
        self.hlc = max(self.hlc + 1, self.now_ms() << 16)
        change = Change(self.origin, self.hlc, self.last_timestamp, key, value, builds_on)
        self._merge(change)
        self.commit()
        return self.hlc

    def get(self, key: bytes) -> bytes | None:
        entry = self.entries.get(key)
        return entry.value if entry is not None else None

    def visible(self) -> dict[bytes, bytes]:
        return {key: entry.value for key, entry in self.entries.items() if not key.startswith(b"\0")}

    def commit(self) -> None:
        if self.fail_commits:
            raise StorageError("the disk is full")
        self.commits += 1
        self.durable = self.log_start + len(self.log)
        self.durable_applied = dict(self.applied)

    def cut_log(self) -> None:
        """Forget the log, as when it is over its size limit."""
        self.log_start += len(self.log)
        self.log = []

    def crash(self) -> None:
        """Lose what isn't durable and start again as a new incarnation."""
        kept = self.log[: self.durable - self.log_start]
        self.log, self.entries, self.applied, self._supplied = [], {}, {}, {}
        self.incarnation += 1
        for change in kept:
            self._merge(change)
        self.commit()

    def lose(self, count: int) -> None:
        """Make the newest records of the log as if they had never become durable."""
        self.durable -= count

    def _merge(self, change: Change, supplied: Entry | None = None) -> None:
        entry = self.entries.setdefault(change.key, Entry())
        for timestamp, origin, value, context in (
            (change.timestamp, change.origin, change.value, {change.origin: change.timestamp}),
            *([(supplied.timestamp, supplied.origin, supplied.value, supplied.context)] if supplied else []),
        ):
            self._join(entry, timestamp, origin, value, context)
        self.log.append(change)
        self.applied[change.origin] = change.timestamp
        self.hlc = max(self.hlc, change.timestamp)
        self.user_changes += not change.key.startswith(b"\0")

    @staticmethod
    def _join(entry: Entry, timestamp: int, origin: int, value: bytes, context: Mapping[int, int]) -> None:
        if (timestamp, origin) > (entry.timestamp, entry.origin):
            entry.timestamp, entry.origin, entry.value = timestamp, origin, value
        for known, seen in context.items():
            entry.context[known] = max(seen, entry.context.get(known, 0))

    def open_stream(
        self,
        since: Mapping[int, int],
        store_ids: Collection[int] | None = None,
        partitions: bytes | None = None,
        bits: int = 0,
    ) -> FakeStream:
        stream = FakeStream(self, dict(since), store_ids, partitions, bits)
        if self.log_start and not all(since.get(o, 0) >= ts for o, ts in self._cut_vector(store_ids).items()):
            raise LogCutError(f"the log begins at {self.log_start}")
        return stream

    def _cut_vector(self, store_ids: Collection[int] | None) -> dict[int, int]:
        """What was cut: all that is applied and not in the log."""
        vector = {
            origin: timestamp
            for origin, timestamp in self.applied.items()
            if store_ids is None or origin >> 16 in store_ids
        }
        for change in self.log:
            if vector.get(change.origin, 0) >= change.timestamp:
                vector[change.origin] = min(vector[change.origin], change.before)
        return vector

    def resync_batches(
        self,
        since: Mapping[int, int],
        store_ids: Collection[int] | None = None,
        partitions: bytes | None = None,
        bits: int = 0,
        progress: Callable[[int], object] | None = None,
        cursor: object = None,
    ) -> Iterator[bytes]:
        self.resyncs += 1
        whole = store_ids is None or partitions is None
        claim = {o: ts for o, ts in self.applied.items() if whole or o >> 16 in store_ids}
        for key, entry in list(self.entries.items()):
            if not is_wanted(key, partitions, bits):
                continue
            whole = (entry.timestamp, entry.origin, entry.value, dict(entry.context))
            yield msgspec.msgpack.encode(Envelope([], {key: whole}, {}))
        yield msgspec.msgpack.encode(Envelope([], {}, claim))

    def unfinished_transfers(self) -> dict[int, int]:
        return {}

    def settle(self, batch: bytes) -> bool:
        """As a store that has `portions` to do before it can apply a claim."""
        if self.portions and msgspec.msgpack.decode(batch, type=Envelope).claim:
            self.portions -= 1
            return True
        return False

    def apply_in_order(self, batch: bytes, waived: object) -> Need | None:
        return self.apply_batch(batch)

    def transaction_positions(self, states: object = None) -> dict[int, int]:
        """None: this twin does not track transactions."""
        return {}

    def apply_batch(self, batch: bytes) -> Need | None:
        try:
            envelope = msgspec.msgpack.decode(batch, type=Envelope)
        except msgspec.MsgspecError as error:
            raise ProtocolError(f"no batch: {error}") from None
        for change in envelope.changes:
            if (change.timestamp >> 16) - self.now_ms() > self.max_clock_drift_ms:
                raise ClockDriftError(f"{change.timestamp} is too far ahead")
        for origin, (start, _) in envelope.spans.items():
            if self.applied.get(origin, 0) < start:
                raise GapError(origin, self.applied.get(origin, 0), start)
        for change in envelope.changes:
            held = self.applied.get(change.origin, 0)
            if held >= change.timestamp:
                continue
            if held < change.before and change.origin not in envelope.spans:
                raise GapError(change.origin, held, change.before)
            supplied = self._supplied.pop((change.origin, change.timestamp), None)
            if supplied is None and change.builds_on is not None:
                origin, timestamp = change.builds_on
                if self.entries.get(change.key, Entry()).context.get(origin, 0) < timestamp:
                    return Need(change.key, change.origin, change.timestamp)
            self._merge(change, supplied)
        ends = {origin: end for origin, (_, end) in envelope.spans.items() if end > self.applied.get(origin, 0)}
        self.applied.update(ends)
        if envelope.selected:
            self.gaps.append((self.log_start + len(self.log), {o: end for o, (_, end) in envelope.spans.items()}))
        for key, (timestamp, origin, value, context) in envelope.entries.items():
            self._join(self.entries.setdefault(key, Entry()), timestamp, origin, value, context)
        for origin, timestamp in envelope.claim.items():
            self.applied[origin] = max(timestamp, self.applied.get(origin, 0))
        return None

    def needs_ahead(self, batches: Iterable[bytes]) -> list[Need]:
        return list({need.namespace_key: need for batch in batches for need in self.needs(batch, 64)}.values())

    def needs(self, batch: bytes, limit: int) -> list[Need]:
        found: list[Need] = []
        keys = set()
        for change in msgspec.msgpack.decode(batch, type=Envelope).changes:
            if self.applied.get(change.origin, 0) >= change.timestamp or change.key in keys or len(found) >= limit:
                continue
            keys.add(change.key)
            if change.builds_on is not None:
                origin, timestamp = change.builds_on
                if self.entries.get(change.key, Entry()).context.get(origin, 0) < timestamp:
                    found.append(Need(change.key, change.origin, change.timestamp))
        return found

    def select_changes(
        self, batch: bytes, partitions: bytes, bits: int, passed: bytes | None = None
    ) -> tuple[bytes, int]:
        envelope = msgspec.msgpack.decode(batch, type=Envelope)
        if envelope.entries or envelope.claim:
            return batch, 0
        spans = dict(envelope.spans)
        for origin, (start, end) in (msgspec.msgpack.decode(passed, type=Envelope).spans if passed else {}).items():
            if origin not in spans:
                spans[origin] = start, end
            elif end >= spans[origin][0]:
                spans[origin] = min(start, spans[origin][0]), max(end, spans[origin][1])
        left = [change for change in envelope.changes if is_wanted(change.key, partitions, bits)]
        selected = envelope.selected or len(left) < len(envelope.changes) or spans != envelope.spans
        return msgspec.msgpack.encode(Envelope(left, {}, {}, spans, selected)), len(left)

    def note_gap(self, vector: Mapping[int, int]) -> None:
        pass  # it never cuts its log but by cut_log

    def claim(self, vector: Mapping[int, int]) -> None:
        raise AssertionError("it can't reconcile, so nothing comes to it but by logs")

    def mark_unfilled(self, partitions: bytes, bits: int) -> None:
        pass  # it has no horizon, and takes absence for nothing

    def unfilled_partitions(self, bits: int) -> bytes:
        return b""

    def mark_filled(self, partitions: bytes, bits: int) -> None:
        pass

    def purge(self, partitions: bytes, bits: int, keys_max: int) -> int:
        return 0  # it knows no partitions

    def key_state(self, key: bytes) -> bytes:
        entry = self.entries.get(key, Entry())
        return msgspec.msgpack.encode((entry.timestamp, entry.origin, entry.value, entry.context))

    def outgoing_state(self, key: bytes) -> bytes:
        return self.key_state(key)

    def supply_state(self, need: Need, state: bytes) -> bool:
        whole = msgspec.msgpack.decode(state, type=tuple[int, int, bytes, dict[int, int]])
        self._supplied[need.origin, need.timestamp] = Entry(*whole)
        return True

    def question(self, keys: Sequence[bytes]) -> bytes:
        """What `answer_piece` takes: the keys, and what this store has seen of them. Several make one."""
        return _ENCODER.encode_lines([(key, self.entries.get(key, Entry()).context) for key in keys])

    def renew_question(self, question: bytes) -> bytes:
        """The same keys, with what is known of them by now."""
        return self.question(list(_asked_in(question)))

    def answer_piece(
        self, question: bytes, limit: int, positions: dict[int, int] | None = None, large: object = None
    ) -> tuple[list[bytes], bytes]:
        """The states of keys of which this store has seen more; after `limit` bytes the rest of the question.

        Large is what `large` says: of these only the positions are told.
        """
        asked = _asked_in(question)
        states: list[bytes] = []
        while asked and sum(map(len, states)) < limit:
            key = next(iter(asked))
            context = asked.pop(key)
            entry = self.entries.get(key, Entry())
            lacking = {origin: seen for origin, seen in entry.context.items() if context.get(origin, 0) < seen}
            if lacking and positions is not None and key in self.large:
                positions.update({origin: max(seen, positions.get(origin, 0)) for origin, seen in lacking.items()})
            elif lacking:
                states.append(msgspec.msgpack.encode((key, self.key_state(key))))
        return states, _ENCODER.encode_lines(list(asked.items()))

    def join_piece(self, states: Sequence[bytes], conversation: Conversation) -> int:
        for state in states:
            key, whole = msgspec.msgpack.decode(state, type=tuple[bytes, bytes])
            self._join(
                self.entries.setdefault(key, Entry()),
                *msgspec.msgpack.decode(whole, type=tuple[int, int, bytes, dict[int, int]]),
            )
            self.hlc = max(self.hlc, self.entries[key].timestamp)
        return len(states)

    def forget_parts(self, conversation: Conversation) -> None:
        """Nothing: states of this store are never in parts."""

    def system_get(self, name: bytes) -> bytes | None:
        return self.get(b"\0" + name)

    def system_set(self, name: bytes, value: bytes, *, wait: bool = True) -> None:
        self.set(b"\0" + name, value)

    def system_items(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key, entry in sorted(self.entries.items()):
            if key.startswith(b"\0" + prefix):
                yield key[1:], entry.value


class FakeStream:
    """A cursor over a FakeStore's log."""

    reusing = False

    def __init__(
        self,
        store: FakeStore,
        since: dict[int, int],
        store_ids: Collection[int] | None,
        partitions: bytes | None,
        bits: int,
    ) -> None:
        self.store = store
        self.sent = since
        self.told = dict(since)  # what batches have taken the receiver to
        self.store_ids = store_ids
        self.partitions = partitions
        self.bits = bits
        self.position = store.log_start
        self.changes = 0
        self.body_bytes = 0
        self.last_timestamp = 0
        self.skipped = False
        self.closed = False

    def _carries(self, origin: int) -> bool:
        return self.store_ids is None or origin >> 16 in self.store_ids

    def _relevant(self, change: Change) -> bool:
        return self._carries(change.origin) and change.timestamp > self.sent.get(change.origin, 0)

    @property
    def passed(self) -> bool:
        return self.sent != self.told

    def _waiting(self) -> list[Change]:
        store = self.store
        first = max(0, self.position - store.log_start)
        return [change for change in store.log[first : store.durable - store.log_start] if self._relevant(change)]

    def next_batch(
        self,
        max_changes: int = 100,
        max_bytes: int = 1 << 20,
        empty: bool = True,
        log_bytes: int = 0,
        raw_bytes: int = 0,
    ) -> bytes | None:
        assert not self.closed
        if self.position < self.store.log_start:
            raise LogCutError(f"the log begins at {self.store.log_start}")
        taken: list[Change] = []
        size = looked_at = 0
        while self.position < self.store.durable and len(taken) < max_changes and size < max_bytes:
            if log_bytes and looked_at >= log_bytes:
                break
            self._check_gaps()
            change = self.store.log[self.position - self.store.log_start]
            self.position += 1
            looked_at += len(change.key) + len(change.value)
            if not self._relevant(change):
                continue
            self.sent[change.origin] = self.last_timestamp = change.timestamp
            if is_wanted(change.key, self.partitions, self.bits):
                taken.append(change)
                size += len(change.key) + len(change.value)
            else:
                self.skipped = True
        if not taken and not (empty and self.passed):
            return None
        self.changes += len(taken)
        self.body_bytes += size
        before, self.told = self.told, dict(self.sent)
        spans = {o: (before.get(o, 0), end) for o, end in self.sent.items() if end != before.get(o, 0)}
        selected, self.skipped = self.skipped, False
        return msgspec.msgpack.encode(Envelope(taken, {}, {}, spans, selected))

    def _check_gaps(self) -> None:
        for position, vector in self.store.gaps:
            if position <= self.position and any(
                self._carries(origin) and self.sent.get(origin, 0) < end for origin, end in vector.items()
            ):
                raise LogCutError(f"the log lacks what was left out before {position}")

    def caught_up(self) -> bool:
        return not self._waiting()

    def pending(self) -> int:
        return len(self._waiting())

    def idle(self) -> bool:
        return False  # its log is cut as a whole, however short

    awaits_claim = False

    def replay_records(self, acked: dict[int, int]) -> None:
        """This store writes no state records."""

    def set_eager(self, eager: bool) -> None:
        pass  # it commits each of its own writes at once

    def close(self) -> None:
        self.closed = True


def _asked_in(question: bytes) -> dict[bytes, dict[int, int]]:
    try:
        return dict(_QUESTION.decode_lines(question))
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"no question: {error}") from None
