"""The pipeline of FT.AGGREGATE.

It is a series of stages. Each applies and filters row by row, and then groups or orders. A stage's state can be
exported and merged, so each shard runs the first stage, and the client's node the others.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

from everwrite.server.requests.search.expressions import Expression
from everwrite.server.requests.search.reducers import Reducer
from everwrite.server.requests.search.steps import RESULTS_MAX, Allowance, Steps, sorted_in_steps, too_many_results
from everwrite.server.requests.search.values import Row, order_of, size_of

__all__ = ["Collector", "Grouping", "Ordering", "Stage", "collector_of", "feed"]


@dataclass(slots=True)
class Stage:
    """`expressions` are those of APPLY with their names, and those of FILTER with None.

    With `group_by` it reduces. Otherwise it sorts by `order` (name, descending), and keeps `count` rows from `offset`.
    """

    expressions: list[tuple[bytes | None, Expression]] = field(default_factory=list)
    group_by: list[bytes] | None = None
    reducers: dict[bytes, Reducer] = field(default_factory=dict)
    order: list[tuple[bytes, bool]] = field(default_factory=list)
    offset: int = 0
    count: int = RESULTS_MAX + 1


class Ordering:
    """Keeps the first rows of a stage's order. `total` counts all rows."""

    def __init__(self, stage: Stage, memory: Allowance) -> None:
        self.stage, self._memory, self.total = stage, memory, 0
        self._most, self._size = stage.offset + stage.count, 0
        self._items: list[tuple[Any, Row, int]] = []
        self._bound: Any = None

    def add(self, row: Row) -> Steps[None]:
        """Take a row. Raises `CommandError` beyond the limits."""
        self.total += 1
        if min(self.total, self._most) > RESULTS_MAX:
            raise too_many_results()
        key = [order_of(row.get(name), descending) for name, descending in self.stage.order]
        if self._most and (self._bound is None or key < self._bound):
            self._items.append((key, row, size := size_of(row.values())))
            self._size += size
            self._memory.add(size)
            if len(self._items) >= 2 * self._most:
                yield from self._trim()
                self._bound = self._items[-1][0]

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
        for row in exported:
            yield from self.add(row)
            yield None
        self.total += total - len(exported)

    def rows(self) -> Steps[list[Row]]:
        """The result."""
        return (yield from self.export())[self.stage.offset :]


class Grouping:
    """Reduces rows by group."""

    def __init__(self, stage: Stage, memory: Allowance) -> None:
        self.stage, self._memory = stage, memory
        self._names, self._reducers = stage.group_by or [], list(stage.reducers.values())
        self._groups: dict[tuple[Any, ...], list[Any]] = {}

    @property
    def total(self) -> int:
        """The number of groups."""
        return len(self._groups)

    def add(self, row: Row) -> Steps[None]:
        """Take a row. Raises `CommandError` beyond the limits."""
        self._merge(tuple(map(row.get, self._names)), [each.lift(row) for each in self._reducers])
        yield None

    def _merge(self, key: tuple[Any, ...], others: list[Any]) -> None:
        if (states := self._groups.get(key)) is None:
            states = self._groups[key] = [None] * len(others)
            self._memory.add(size_of(key) + size_of(others))
        for at, other in enumerate(others):
            if other is not None:
                reducer, state = self._reducers[at], states[at]
                before = len(state) if reducer.grows and state else 0
                states[at] = other if state is None else reducer.merge(state, other)
                if reducer.grows and len(states[at]) > before:
                    self._memory.add(size_of(other) - size_of(()))

    def export(self) -> Steps[list[Any]]:
        """Its state, for `merge`."""
        yield None
        return list(self._groups.items())

    def merge(self, exported: list[Any], _total: int) -> Steps[None]:
        """Take over another shard's state."""
        for key, states in exported:
            self._merge(tuple(key), states)
            yield None

    def rows(self) -> Steps[list[Row]]:
        """The result."""
        rows = []
        for key, states in self._groups.items():
            rows.append(row := dict(zip(self._names, key, strict=True)))
            for (name, reducer), state in zip(self.stage.reducers.items(), states, strict=True):
                row[name] = reducer.empty if state is None else reducer.result(state)
            yield None
        return rows


Collector = Ordering | Grouping


def collector_of(stage: Stage, memory: Allowance) -> Collector:
    """The empty state of a stage."""
    return Ordering(stage, memory) if stage.group_by is None else Grouping(stage, memory)


def feed(collector: Collector, row: Row) -> Steps[None]:
    """Pass a row through a stage. Raises `CommandError`."""
    for name, expression in collector.stage.expressions:
        yield None
        if name is not None:
            row[name] = expression.evaluate(row)
        elif not expression.evaluate(row):
            return
    yield from collector.add(row)
