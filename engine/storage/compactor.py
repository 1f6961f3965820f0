"""Runs compaction steps, one at a time and within the disk budget."""

import errno
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any, Final, NamedTuple

from everwrite.errors import StorageError
from everwrite.storage.compaction import CompactionFilter
from everwrite.storage.lsm_files import LsmFiles
from everwrite.storage.manifest import TableInfo
from everwrite.storage.picker import (
    CompactionStep,
    apply_step,
    coalescing_step,
    due_steps,
    full_merge_step,
    is_oversized,
    rewrite_step,
)
from everwrite.storage.table_view import TableView

__all__ = ["Compactor"]

_ATTEMPTS_MAX: Final = 8
# Merges keep a store at about 8 runs; with more than this they have fallen behind.
_URGENT_RUNS: Final = 12
# More than the one table that a concurrent merge can add in its turn.
_EXAMINED_PER_TURN: Final = 4
# Ordinary reads keep the files of a few consumed tables for a moment.
_HELD_BY_READS_MAX: Final = 4


class _Collected(NamedTuple):
    """What a table's garbage was collected by. `deferred`: another pass may collect more."""

    terms: tuple[Any, ...]
    summary: object
    deferred: bool


class Compactor:
    """Compacts `lsm`. Thread-safe. Methods raise `StorageError`; the completed steps then stay.

    Args:
        terms: Returns three arguments of `make_filter` and a mark, or nothing if no garbage may be collected.
            A step during which the mark changes is repeated without a filter.
        reserve: As `DiskBudget.reserve`.
        garbage: Estimates the share of a table that a rewrite frees.
        lacks_space: Whether writers may soon wait for the space that a step frees.
    """

    def __init__(
        self,
        lsm: LsmFiles,
        terms: Callable[[], tuple[Any, ...]] = tuple,
        make_filter: Callable[..., CompactionFilter] = CompactionFilter,
        reserve: Callable[[int, bool, int], AbstractContextManager[bool]] = lambda *_: nullcontext(True),
        garbage: Callable[[TableInfo], float] = lambda _: 0,
        lacks_space: Callable[[], bool] = bool,
    ) -> None:
        self._lsm, self._terms, self._make_filter, self._reserve = lsm, terms, make_filter, reserve
        self._collected: dict[int, _Collected] = {}
        self._garbage, self._lacks_space = garbage, lacks_space
        self._owed: dict[int, int] = {}  # by the number of an oversized table that is partly copied
        self._consumed: dict[int, int] = {}  # inputs whose files may remain, and the next file number at that time
        self._idle: object = None  # the tables and the limit for which no step is due
        # For each `rewrite_where` under way, the tables whose entries it has yet to examine.
        self._unexamined: dict[object, set[int]] = {}

    def step(self) -> bool:
        """Run the most urgent step that fits on the disk. Returns whether there was one."""
        with self._lsm.compact_lock:
            state = self.tables(), self._lsm.table_limit()
            if state == self._idle:
                return False
            attempts = 0
            for step in islice(due_steps(*state), _ATTEMPTS_MAX):
                if self._try(step) is not None:
                    return True
                attempts += 1
            self._idle = None if attempts else state
            return False

    def compact_all(self) -> None:
        """Remove all garbage from the present tables, and merge them into one run if there is room."""
        lsm = self._lsm
        with lsm.compact_lock:
            below, terms = lsm.next_number, self._terms()
        is_merged = self._run_all(full_merge_step, below)

        def is_deferred(table: TableInfo) -> bool:
            return table.number in self._collected and self._collected[table.number].deferred

        def has_garbage(table: TableInfo) -> bool:
            if table.run_id >= below:
                return False
            if not is_merged or table.start or table.removed:
                return True
            if not table.bounded and (limit := lsm.table_limit()) and is_oversized(table, limit):
                return True
            last = self._collected.get(table.number)
            return bool(terms) and (last is None or (table.number < below and last.terms != terms))

        self.rewrite_where(has_garbage)
        self.rewrite_where(is_deferred)
        self._run_all(coalescing_step, below)

    def rewrite(self, number: int, garbage: float) -> bool:
        """Rewrite a table, of which about the share `garbage` is garbage. False if it is gone or does not fit."""
        with self._lsm.compact_lock:
            limit = self._lsm.table_limit()
            steps = (rewrite_step(table, limit, garbage) for table in self.tables() if table.number == number)
            return any(self._try(step, essential=True) is not None for step in steps)

    def copy(self, number: int) -> None:
        """Write a table to a new file, without reading any other."""
        with self._lsm.compact_lock:
            for table in self.tables():
                if table.number == number:
                    self._run(CompactionStep((table,), table.run_id, table.size))

    def rewrite_where(self, wanted: Callable[[TableInfo], bool]) -> None:
        """Rewrite the `wanted` ones of the present tables, following their entries through concurrent merges."""
        token, chosen = object(), set[int]()
        try:
            with self._lsm.compact_lock:
                left = self._unexamined[token] = {table.number for table in self.tables()}
            while True:
                with self._lsm.compact_lock:
                    # Oldest first: a deletion marker can only go after the entries that it hides.
                    tables = (table for table in reversed(self.tables()) if table.number in left)
                    if not (batch := [*islice(tables, _EXAMINED_PER_TURN)]):
                        return
                    for table in batch:
                        if table.number in chosen or wanted(table):
                            chosen.add(table.number)
                            left -= self._force(table)
                            break
                        left.remove(table.number)
        finally:
            self._unexamined.pop(token, None)

    def replaced(self) -> None:
        """Note, under `compact_lock`, that a repair has changed the tables."""
        self._collected.clear()
        self._owed.clear()
        for left in list(self._unexamined.values()):
            left.update(table.number for table in self.tables())

    def owed_bytes(self) -> int:
        """The disk space that splits under way still need."""
        return sum(self._owed.values())

    def pinned_below(self) -> int:
        """The file number below which a snapshot probably keeps the tables, so that a rewrite frees nothing; or 0."""
        with self._lsm.compact_lock:
            self._remove_consumed()
            if len(self._consumed) <= _HELD_BY_READS_MAX:
                return 0
            return max(min(self._consumed.values()), max(self._consumed) + 1)

    def tables(self) -> tuple[TableInfo, ...]:
        """The present tables, newest first. Raises `ClosedError`."""
        self._lsm.check_open()
        return self._lsm.manifest.tables

    def _run_all(self, plan: Callable[[tuple[TableInfo, ...], int, int], CompactionStep | None], below: int) -> bool:
        """Run the steps of `plan` until there is none. False if one does not fit."""
        while True:
            with self._lsm.compact_lock:
                step = plan(self.tables(), self._lsm.table_limit(), below)
                if step is None or self._try(step) is None:
                    return step is None

    def _try(self, step: CompactionStep, *, essential: bool = False) -> set[int] | None:
        """As `_run`; None if the step does not fit."""
        essential |= any(table.start or table.into for table in step.inputs)
        with self._reserve(step.space, essential, step.later_space) as granted:
            if granted:
                return self._run(step)
        if not (essential and step.sifts):
            return None
        # What survives may fit although the whole table does not.
        step = rewrite_step(step.inputs[0], self._lsm.table_limit(), self._garbage(step.inputs[0]))
        with self._reserve(step.space, essential, 0) as granted:
            return self._run(step) if granted else None

    def _force(self, table: TableInfo) -> set[int]:
        outputs = self._try(rewrite_step(table, self._lsm.table_limit()), essential=True)
        if outputs is None:
            raise StorageError(errno.ENOSPC, f"rewriting a table needs {table.live_size:,} bytes of free disk space")
        return outputs

    def _run(self, step: CompactionStep, *, collects: bool = True) -> set[int]:
        """Returns the number of the output table, if there is one."""
        lsm, collects = self._lsm, collects and (step.bottom or step.sifts)
        if step.moves:
            with lsm.manifest_lock:
                lsm.install_compacted(apply_step(lsm.manifest.tables, step, step.inputs[0], {}))
            return set()
        with TableView(lsm, self._terms if collects else tuple, self._make_filter) as view:
            if view.collector is not None:
                self._resume(view.collector, step)
            output, rests = view.write(step, self._is_urgent())
        with lsm.manifest_lock:
            # Whoever changes the mark holds this lock too.
            is_valid = not view.terms or self._terms()[3:] == view.terms[3:]
            if is_valid:
                lsm.install_compacted(apply_step(lsm.manifest.tables, step, output, rests))
        if not is_valid:
            lsm.remove_tables([output] if output else [])
            return self._run(step, collects=False)
        inputs = {table.number for table in step.inputs}
        for number in inputs - rests.keys():
            self._collected.pop(number, None)
            self._owed.pop(number, None)
            self._consumed[number] = lsm.next_number
        for table in step.inputs:
            if table.number in rests and is_oversized(table, step.limit):
                self._owed[table.number] = min(step.space, table.live_size)
        self._remove_consumed()
        if output is None:
            return set()
        if view.collector is not None:
            self._collected[output.number] = _Collected(view.terms, view.collector.summary(), view.collector.deferred)
        for left in list(self._unexamined.values()):
            if left & inputs:
                left.add(output.number)
        return {output.number}

    def _remove_consumed(self) -> None:
        self._lsm.collect()
        self._consumed = {number: at for number, at in self._consumed.items() if self._lsm.has_table_file(number)}

    def _is_urgent(self) -> bool:
        return self._lacks_space() or len({table.run_id for table in self._lsm.manifest.tables}) > _URGENT_RUNS

    def _resume(self, collector: CompactionFilter, step: CompactionStep) -> None:
        for age, table in reversed([*enumerate(step.inputs)]):
            if table.run_id != step.run or table.number not in self._collected:
                break
            collector.resume(age, self._collected[table.number].summary)
