"""The pipeline of FT.AGGREGATE.

It is a series of stages. Each applies and filters row by row, and then groups or orders. A stage's state can be
exported and merged, so each shard runs the first stage, and the client's node the others.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Final

from everwrite.server.search.aggregation.expressions import Expression
from everwrite.server.search.aggregation.groups import Groups
from everwrite.server.search.aggregation.reducers import Reducer
from everwrite.server.search.steps import (
    RESULTS_MAX,
    Allowance,
    Steps,
    batches,
    sorted_in_steps,
    too_many_results,
)
from everwrite.server.search.values import TIE_BREAK, Row, order_of, size_of

__all__ = ["Collector", "Grouping", "Ordering", "Stage", "collector_of", "evaluated", "feed", "numbered"]

_STATES_PER_STEP: Final = 512
_UNCOUNTED_OPERANDS: Final = 4


@dataclass(slots=True)
class Stage:
    """One stage. `expressions` are those of APPLY with their names, and those of FILTER with None.

    With `group_by` it reduces. Otherwise it sorts by `order` (name, descending), and keeps `count` rows from `offset`.
    """

    expressions: list[tuple[bytes | None, Expression]] = field(default_factory=list)
    group_by: list[bytes] | None = None
    reducers: dict[bytes, Reducer] = field(default_factory=dict)
    order: list[tuple[bytes, bool]] = field(default_factory=list)
    offset: int = 0
    count: int = 1 << 62
    has_limit: bool = False

    @property
    def operands(self) -> list[bytes]:
        """The properties that it sorts by, groups by or reduces, once for each use."""
        reduced = [name for each in self.reducers.values() for name in each.names]
        return [*[name for name, _ in self.order], *(self.group_by or ()), *reduced]

    def key_of(self, row: Row) -> tuple[Any, ...]:
        """A row's place in the order."""
        return (*[order_of(row.get(name), descending) for name, descending in self.order], row[TIE_BREAK])


def numbered(rows: list[Row]) -> list[Row]:
    """Make later stages keep the order of these rows."""
    for position, row in enumerate(rows):
        row[TIE_BREAK] = position
    return rows


class Ordering:
    """Keeps the first rows of a stage's order. `total` counts all rows."""

    def __init__(self, stage: Stage, memory: Allowance) -> None:
        self.stage, self._memory, self.total = stage, memory, 0
        self._most, self._size = stage.offset + stage.count, 0
        self._items: list[tuple[Any, Row, int]] = []
        self._bound: Any = None
        self._after: Any = None
        self._bytes_max = math.inf

    def restrict(self, after: Row, bytes_max: float) -> None:
        """Ignore the rows up to `after`, unless it is empty, and keep only as many as fit into `bytes_max`."""
        self._after, self._bytes_max = after and self.stage.key_of(after), bytes_max

    def add(self, rows: list[Row]) -> Steps[None]:
        """Take a batch of rows. Raises `CommandError` beyond the limits."""
        key_of = self.stage.key_of
        if self._after:
            rows = [row for row in rows if key_of(row) > self._after]
        self.total += len(rows)
        if min(self.total, self._most) > RESULTS_MAX:
            raise too_many_results()
        before = self._size
        for row in rows if self._most else ():
            key = key_of(row)
            if self._bound is None or key < self._bound:
                self._items.append((key, row, size := size_of(row) + size_of(key)))
                self._size += size
        self._memory.add(self._size - before)
        if is_full := self._size > self._bytes_max:
            self._most = min(self._most, len(self._items) // 2 or 1)
        if is_full or len(self._items) > 2 * self._most:
            yield from self._trim()
            self._bound = self._items[-1][0]
        yield None

    def contenders(self, pairs: Iterable[tuple[int, Any]]) -> Iterable[tuple[int, Any]]:
        """Of (document, value of the first sort key), those that `add` may still keep."""
        if self._bound is None:
            return pairs
        bound, descending = self._bound[0], self.stage.order[0][1]
        return [pair for pair in pairs if order_of(pair[1], descending) <= bound]

    def _trim(self) -> Steps[None]:
        self._items = yield from sorted_in_steps(self._items, itemgetter(0), self._most)
        before, self._size = self._size, sum(map(itemgetter(2), self._items))
        self._memory.add(self._size - before)

    def export(self) -> Steps[list[Any]]:
        """Its state, for `merge`."""
        yield from self._trim()
        return list(map(itemgetter(1), self._items))

    def merge(self, exported: list[Any], total: int) -> Steps[None]:
        """Take over another shard's state, and its `total`."""
        for rows in batches(exported):
            yield from self.add(rows)
        self.total += total - len(exported)

    def rows(self) -> Steps[list[Row]]:
        """The result."""
        return numbered((yield from self.export())[self.stage.offset :])


class Grouping:
    """Reduces rows by group."""

    def __init__(self, stage: Stage, memory: Allowance) -> None:
        self.stage, self._memory = stage, memory
        self._groups = Groups(stage.group_by or [], stage.reducers)
        self._batch_size = _STATES_PER_STEP // (2 + len(stage.reducers))

    @property
    def total(self) -> int:
        """The number of groups."""
        return len(self._groups.states)

    def add(self, rows: list[Row]) -> Steps[None]:
        """Take a batch of rows. Raises `CommandError` beyond the limits."""
        for start in range(0, len(rows), self._batch_size):
            self._memory.add(self._groups.add(rows[start : start + self._batch_size]))
            yield None

    @property
    def takes_columns(self) -> bool:
        """Whether `add_columns` can replace `feed`, which otherwise has to see each row."""
        return not self.stage.expressions and len(self.stage.operands) <= _UNCOUNTED_OPERANDS

    def add_columns(self, columns: dict[bytes, list[Any]], count: int) -> None:
        """Take `count` rows as lists of their values, by name, in one step. Raises `CommandError` beyond the limits."""
        self._memory.add(self._groups.add_columns(columns, count))

    def export(self) -> Steps[list[Any]]:
        """Its state, for `merge`."""
        items = []
        for some in batches(self._groups.states.items(), 4096):
            items += some
            yield None
        return items

    def merge(self, exported: list[Any], _total: int) -> Steps[None]:
        """Take over another shard's state."""
        for some in batches(exported, self._batch_size):
            self._memory.add(sum([self._groups.merge(tuple(key), states) for key, states in some]))
            yield None

    def adopt(self, exported: list[Any]) -> Steps[None]:
        """As `merge`, for the only state, which was exported in this process and whose memory is counted."""
        for start in range(0, len(exported), 4096):
            self._groups.states.update(exported[start : start + 4096])
            yield None

    def rows(self) -> Steps[list[Row]]:
        """The result."""
        # The reply repeats the names in each row.
        self._memory.add(self.total * size_of([*(self.stage.group_by or ()), *self.stage.reducers]))
        rows = []
        for some in batches(self._groups.states.items(), self._batch_size):
            rows += self._groups.rows(some)
            yield None
        return rows


Collector = Ordering | Grouping


def collector_of(stage: Stage, memory: Allowance) -> Collector:
    """The empty state of a stage."""
    return Ordering(stage, memory) if stage.group_by is None else Grouping(stage, memory)


def evaluated(stage: Stage, rows: list[Row], memory: Allowance) -> Steps[list[Row]]:
    """The rows that pass a stage's FILTERs, with its APPLYs, which count in `memory`. Raises `CommandError`."""
    for name, expression in stage.expressions:
        kept = []
        for row in rows:
            value = expression.evaluate(row)
            if name is not None:
                row[name] = value
                if type(value) is not float:
                    memory.add(size_of(value))
            if name is not None or value:
                kept.append(row)
            yield None
        rows = kept
    return rows


def feed(collector: Collector, rows: list[Row], memory: Allowance) -> Steps[None]:
    """Pass a batch of rows through a stage. Raises `CommandError`."""
    used = memory.used
    rows = yield from evaluated(collector.stage, rows, memory)
    # A collector may copy a value for each use, in one step and before it counts the copies.
    if len(operands := collector.stage.operands) > _UNCOUNTED_OPERANDS:
        for name in operands:
            memory.add(size_of([row.get(name) for row in rows]))
            yield None
    memory.add(used - memory.used)  # the collector counts what it keeps
    yield from collector.add(rows)
