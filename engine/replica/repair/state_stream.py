"""Frames the states of named keys as batches: for reconciliation, its system entries, and ring migration."""

from collections.abc import Generator
from typing import Any

from everwrite.crdt.batch import STATES, encode_batch
from everwrite.crdt.parts import as_body
from everwrite.replica.repair.exchange import collect_states
from everwrite.replica.repair.state_parts import StateParts, parts_of
from everwrite.replica.store import Store

__all__ = ["StateStream"]


class StateStream:
    """A stream of states in batches of about `batch_bytes`. A large state goes in parts, as it was when it began.

    `received` is the receiver's `unfinished_transfers`: the parts that it has are skipped, once. With `of_system`, the
    keys are names of system entries.
    """

    def __init__(
        self, store: Store, batch_bytes: int, received: dict[int, int] | None = None, *, of_system: bool = False
    ) -> None:
        self._store, self._batch_bytes, self._of_system = store, batch_bytes, of_system
        self._received = {} if received is None else received
        self._key: bytes | None = None
        self._parts: StateParts | None = None
        self._sent = 0
        self.has_resumed = False  # whether it has skipped parts of the last large state

    def collect(self, keys: list[bytes]) -> Generator[None, Any, tuple[bytes, int]]:
        """A batch with states of the first of these keys, or with a part of one, and how many keys it finishes."""
        if not keys:
            self.release()
            return b"", 0
        if self._parts is None or keys[0] != self._key:
            states, taken = collect_states(self._store, keys, self._batch_bytes, self._of_system)
            small = [each for each in states if isinstance(each, bytes)]
            if len(small) == len(states) and (len(small) != 1 or len(small[0]) <= self._batch_bytes):
                return self._pack(small), taken
            parts = parts_of(states[0])
            while not parts.prepare():
                yield
            self._key, self._parts = keys[0], parts
            self._sent = min(self._received.pop(parts.name, 0), len(parts) - 1)
            self.has_resumed = self._sent > 0
        batch = self._pack([self._parts[self._sent]])
        self._sent += 1
        if self._sent < len(self._parts):
            return batch, 0
        self.release()
        return batch, 1

    def release(self) -> None:
        """Forget the state that is under way."""
        self._key = self._parts = None

    def _pack(self, states: list[bytes]) -> bytes:
        return encode_batch(STATES, [], len(states), as_body(states)) if states else b""
