"""Planning the repair of a renumbering that arrives within a state; see renumbering_repairs.pxd.

A state has no history, so the renumbering is inferred: it is the update that wrote items at renumbered positions which
this store has elsewhere. Where that is uncertain, the plan keeps the item.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple

from everwrite.crdt.positions import RENUMBERED_MARK, identity_of, inserted_by, is_renumbered, late_moves

__all__ = ["LiveElement", "Side", "StatePlan"]

Dot = tuple[int, int]
Path = tuple[bytes, ...]
_POSITION_BYTES_MIN = 256


class LiveElement(NamedTuple):
    """A live element: its value, the dots of all its updates, and of those that write it whole."""

    value: bytes
    dots: set[Dot]
    writes: set[Dot]


# One copy of an item: its elements, by their paths below it.
Copy = dict[Path, LiveElement]
Items = dict[bytes, Copy]


class Side(NamedTuple):
    """The live elements and the causal context of one of the two states."""

    entries: dict[Path, LiveElement]
    context: dict[int, int]

    def unseen(self, dots: Iterable[Dot]) -> set[Dot]:
        """The dots that the context does not cover."""
        return {dot for dot in dots if self.context.get(dot[0], 0) < dot[1]}

    def arrays(self) -> dict[Path, Items]:
        """The items with long positions, by the path of their list or array."""
        found: dict[Path, Items] = defaultdict(dict)
        for path, entry in self.entries.items():
            for depth, step in enumerate(path):
                if step.startswith(b"[") and len(step) > _POSITION_BYTES_MIN:
                    found[path[:depth]].setdefault(step[1:], {})[path[depth + 1 :]] = entry
        return found


class StatePlan:
    """The repair after joining `theirs` into `mine`; `make` fills it in."""

    def __init__(
        self,
        mine: Side,
        theirs: Side,
        is_own: Callable[[int], bool],
        is_replaced: bool,
        missed_delete: Callable[[Dot], bool],
    ) -> None:
        self.mine, self.theirs, self.is_own = mine, theirs, is_own
        # COPY and overrides keep positions, so they can bring a removed item back on purpose.
        self.is_replaced = is_replaced
        # Whether this store has a delete of the key that an update has certainly not seen.
        self.missed_delete = missed_delete
        self.removals: list[Path] = []
        self.moves: dict[Path, tuple[Path, bytes]] = {}  # by target, the source and its value
        self.causes: set[Dot] = set()

    def make(self) -> None:
        """Raises ValueError for a step that is no position."""
        held = self.mine.arrays()
        for array, items in self.theirs.arrays().items():
            self._plan_array(array, held.get(array, {}), items)

    def _plan_array(self, array: Path, held: Items, received: Items) -> None:
        fresh = {at: dots for at in received if (dots := self.mine.unseen(_rewrites(at, received)))}
        targets = {identity_of(at): at for at in sorted(fresh, reverse=True)}
        pairs = {at: targets[identity_of(at)] for at in sorted(held) if identity_of(at) in targets}
        left = {at: self._survivors(copy, received.get(at, {})) for at, copy in held.items()}
        # Only a renumbering or a rewrite of the key writes several existing items under one dot.
        theirs, ours = _shared(fresh.values()), _shared(_rewrites(at, left) for at in pairs)
        moved = {old: new for old, new in pairs.items() if old != new}
        witnessed = theirs & {dot for new in (pairs if ours else moved).values() for dot in fresh[new]}
        if not self.is_replaced:
            undone = witnessed | set(filter(self.missed_delete, theirs))
            for at in sorted({*targets.values()} - {*pairs.values()}):
                if not self.mine.unseen([inserted_by(at)]) and _dots_of(received[at]) <= undone:
                    self._remove(array, at, received[at])
        if not witnessed and all(left[old] and is_renumbered(old) for old in moved):
            return  # this store is the one that has renumbered
        for old, new in moved.items():
            self.causes |= fresh[new]
            if not left[old]:
                continue
            self.causes |= _dots_of(left[old])
            is_twin = bool(ours) and is_renumbered(old)
            # All replicas keep the same one of two renumbered copies.
            if is_twin and _values_of(held[old]) == _values_of(received[new]):
                self._remove(array, max(old, new), received[new] if old < new else left[old])
            elif not is_twin or new < old:
                self._move(array, old, new, left[old])
        if not ours:
            self._move_inserts(array, moved, left)

    def _survivors(self, held: Copy, received: Copy) -> Copy:
        """What the join leaves of a copy."""
        left = {}
        for below, entry in held.items():
            common = entry.dots & received[below].dots if below in received else set()
            if dots := common | self.theirs.unseen(entry.dots):
                left[below] = LiveElement(entry.value, dots, entry.writes & dots)
        return left

    def _move_inserts(self, array: Path, moved: dict[bytes, bytes], left: Items) -> None:
        by_prefix: dict[bytes, dict[bytes, bytes]] = defaultdict(dict)
        for old, new in moved.items():
            # Otherwise it is another store's repair of an insert.
            if old.startswith(prefix := new.rpartition(RENUMBERED_MARK)[0]):
                by_prefix[prefix][old] = new
        late = {old: new for moves in by_prefix.values() for old, new in late_moves(moves, {*left}).items()}
        for old, new in late.items():
            # Replicas could choose different positions, so only the store that has inserted the item moves it.
            if old not in moved and self.is_own(inserted_by(old)[0]):
                self._move(array, old, new, left[old])

    def _move(self, array: Path, old: bytes, new: bytes, copy: Copy) -> None:
        for below, entry in copy.items():
            # Another replica's copy could undo what the author has done since its own repair.
            if any(self.is_own(origin) for origin, _ in entry.dots):
                self.moves[*array, b"[" + new, *below] = (*array, b"[" + old, *below), entry.value
                self._remove(array, old, {below: entry})

    def _remove(self, array: Path, position: bytes, copy: Copy) -> None:
        self.removals += [(*array, b"[" + position, *below) for below in copy]


def _rewrites(position: bytes, items: Items) -> set[Dot]:
    """The writes that may have renumbered an item."""
    root = items[position].get(())
    return root.writes - {inserted_by(position)} if root and is_renumbered(position) else set()


def _shared(dots_of_items: Iterable[set[Dot]]) -> set[Dot]:
    return {dot for dot, count in Counter(dot for dots in dots_of_items for dot in dots).items() if count > 1}


def _dots_of(copy: Copy) -> set[Dot]:
    return {dot for entry in copy.values() for dot in entry.dots}


def _values_of(copy: Copy) -> dict[Path, bytes]:
    return {below: entry.value for below, entry in copy.items()}
