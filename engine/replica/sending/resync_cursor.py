"""The position of a resync, from which it can resume after a lost connection or a restart."""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

import msgpack

if TYPE_CHECKING:
    from everwrite.replica.repair.state_parts import StateParts

__all__ = ["ResyncCursor", "ResyncPosition"]

# A receiver that restarts goes back to its last flush. Every so many batches, a position is kept for that.
MARK_BATCHES: Final = 64
MARKS_MAX: Final = 1024


class ResyncPosition(NamedTuple):
    """What the batch with the index `batch` begins with.

    That is `parts[part]` while a large state has parts left, then the key `start`, and the claim if that is None.
    """

    batch: int
    start: bytes | None
    looked_at: int = 0
    parts: StateParts | None = None
    part: int = 0


class ResyncCursor:
    """Passed to `Store.resync_batches`, which starts or continues the resync that it describes.

    It keeps the position of every batch that is not released, so that these can be made again, and some older ones.

    Attributes:
        plan: What the resync sends and claims; bytes after `decode`, until the store has checked them.
        received: The receiver's `unfinished_transfers`, until the next state is sent.
        on_mark: Called whenever `encode` has a newer position.
    """

    def __init__(self) -> None:
        self.id = 0  # of the resync, as in its batches; 0: none has begun
        self.plan: Any = None
        self.received: dict[int, int] = {}
        self.on_mark: Callable[[], object] = lambda: None
        self._positions: deque[ResyncPosition] = deque()
        self._marks: deque[ResyncPosition] = deque(maxlen=MARKS_MAX)

    def encode(self, omits: Callable[[bytes], bool]) -> bytes:
        """What a later process needs to continue: the plan, and marks at doubling distances from the newest.

        A mark has the name of a stored key. It is left out if `omits(key)`, which only makes more keys go twice.
        """
        newest = len(self._marks) - 1
        kept = sorted({0, newest, *(newest - (1 << bit) for bit in range(newest.bit_length()))})
        marks = [self._marks[at] for at in kept if self._marks]
        saved = [each[:3] for each in marks if not (each.start and each.start[1:] and omits(each.start[1:]))]
        plan = self.plan if self.plan is None or isinstance(self.plan, bytes) else self.plan.encode()
        data: bytes = msgpack.packb([self.id, plan, saved])
        return data

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """The cursor of `encode`. It has no position until `rewind`. Raises ValueError."""
        cursor = cls()
        cursor.id, cursor.plan, marks = msgpack.unpackb(data)
        cursor._marks.extend(ResyncPosition(*each) for each in marks)
        return cursor

    @property
    def position(self) -> ResyncPosition:
        """The position of the next batch."""
        return self._positions[-1]

    def begin(self, resync_id: int, plan: object, start: bytes) -> None:
        """Start a new resync at the entry key `start`."""
        self.id, self.plan, self._positions = resync_id, plan, deque([ResyncPosition(0, start)])
        self._marks = deque(self._positions, MARKS_MAX)

    def advance(self, position: ResyncPosition) -> None:
        """Move on, to the next batch or within the current one."""
        if position.batch == self.position.batch:
            self._positions.pop()
        self._positions.append(position)
        is_between_keys = position.parts is None or 0 < position.part == len(position.parts)
        if is_between_keys and position.batch >= self._marks[-1].batch + MARK_BATCHES:
            self.mark(position)

    def mark(self, position: ResyncPosition) -> None:
        """Note that the batches before a position have all keys before its `start`."""
        self._marks.append(position._replace(parts=None, part=0))
        self.on_mark()

    def release(self, resync_id: int, count: int) -> None:
        """Forget the positions of a resync's first `count` batches, which the receiver has."""
        while resync_id == self.id and len(self._positions) > 1 and self._positions[0].batch < count:
            self._positions.popleft()

    def rewind(self, count: int) -> bool:
        """Continue behind the first `count` batches. Returns False if that position is not known."""
        if not self._marks or count < self._marks[0].batch or (self._positions and count > self.position.batch):
            return False
        while self._marks[-1].batch > count:
            self._marks.pop()
        if not self._positions or count < self._positions[0].batch:
            # Some keys go twice. The numbers of the batches have to go on from the receiver's.
            self._positions = deque([self._marks[-1]._replace(batch=count)])
        while self.position.batch > count:
            self._positions.pop()
        return True
