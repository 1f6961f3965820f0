"""Plans compaction steps from the manifest alone, so that a restart continues where the last step ended.

docs/internals/compaction.md describes the policy.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, groupby
from operator import attrgetter
from typing import Final, NamedTuple

from everwrite.storage.manifest import TableInfo

__all__ = [
    "CompactionStep",
    "apply_step",
    "coalescing_step",
    "due_steps",
    "full_merge_step",
    "is_oversized",
    "rewrite_step",
]

RUNS_MAX: Final = 8
# A merge holds up to one partly consumed table per run.
MERGED_RUNS_MAX: Final = 10
_INPUTS_PER_RUN: Final = 4
_COALESCED_MAX: Final = 16

Tables = Sequence[TableInfo]


class CompactionStep(NamedTuple):
    """Merges the beginning of `inputs`, which are in manifest order, into at most one table of `run`.

    Attributes:
        space: The free bytes that it needs.
        later_space: The part of `space` that only the later steps of its merge use.
        limit: It ends when its output has this size. 0: it consumes its inputs.
        until: It ends before this key.
        sources: The runs that are being merged into `run`.
        bottom: No other table has an older version of its keys.
        sifts: It looks up its keys in the other runs, to drop overwritten entries and needless deletion markers.
        moves: Its one input changes runs without being rewritten.
    """

    inputs: tuple[TableInfo, ...]
    run: int
    space: int
    limit: int = 0
    until: bytes | None = None
    sources: frozenset[int] = frozenset()
    bottom: bool = False
    sifts: bool = False
    moves: bool = False
    later_space: int = 0


def due_steps(tables: Tables, limit: int) -> Iterator[CompactionStep]:
    """The steps that bound the number of runs and the size of tables, most urgent first.

    `limit` is the target size of a table; 0 in a format that has one table per run.
    """
    groups = _groups(tables)
    for group in groups:
        position = min((table.first for table in group if table.into), default=None)
        for table in group:
            left_behind = table.start and not table.into and (position is None or table.largest < position)
            if left_behind and not is_oversized(table, limit):
                yield rewrite_step(table, limit)
    # Short merges overtake long ones, or flushed runs would pile up behind these.
    merging = [group for group in groups if group[0].into]
    for window in _due_windows(groups):
        for group in sorted([*merging, window], key=_size):
            yield _merge_step(group, tables, limit)
    for group in sorted(merging, key=_size):
        yield _merge_step(group, tables, limit)
    if limit:
        for table in tables:
            if is_oversized(table, limit) and (table.start or not table.bounded):
                yield rewrite_step(table, limit)
        for group in groups:
            if not group[0].into:
                yield from _coalescing_steps(group, limit)


def full_merge_step(tables: Tables, limit: int, below: int) -> CompactionStep | None:
    """The next step towards merging all runs that are older than the file number `below`; None when they are."""
    groups = [group for group in _groups(tables) if group[-1].destination < below]
    if merging := [group for group in groups if group[0].into]:
        return _merge_step(merging[0], tables, limit)
    if len(groups) < 2:
        return None
    return _merge_step(_joined(groups[:MERGED_RUNS_MAX] if limit else groups), tables, limit)


def coalescing_step(tables: Tables, limit: int, below: int) -> CompactionStep | None:
    """The next step that joins small tables of a run older than the file number `below`; None if there is none."""
    runs = (group for group in _groups(tables) if not group[0].into and group[0].run_id < below)
    return next((step for run in runs for step in _coalescing_steps(run, limit)), None)


def rewrite_step(table: TableInfo, limit: int, garbage: float = 0) -> CompactionStep:
    """Rewrite one table without its garbage, which is estimated at this share of it."""
    cut = limit if is_oversized(table, limit) else 2 * limit
    # Squared as a margin for the sampling error.
    return CompactionStep(
        (table,), table.run_id, min(table.live_size, int(table.size * (1 - garbage**2))), cut, sifts=True
    )


def apply_step(
    tables: Tables, step: CompactionStep, output: TableInfo | None, rests: Mapping[int, tuple[bytes, int]]
) -> tuple[TableInfo, ...]:
    """The tables after `step`. `rests` has the next key and its offset for each input that it has not consumed."""
    inputs = {table.number for table in step.inputs}
    runs: dict[int, list[TableInfo]] = {}
    for group in _groups(tables):
        for table in group:
            run = runs.setdefault(table.run_id, [])
            kept = table._replace(into=step.run) if not table.into and table.run_id in step.sources else table
            if table.number not in inputs:
                run.append(kept)
            elif table.number in rests:
                start, offset = rests[table.number]
                run.append(kept if start == table.first else kept._replace(start=start, start_offset=offset))
        runs.setdefault(group[-1].destination, [])  # it may have no table at the moment
    if output is not None:
        runs[step.run].append(output._replace(run=step.run, into=0 if step.sources else step.inputs[0].into))
        runs[step.run].sort(key=attrgetter("first"))
    return tuple(_joined([*runs.values()]))


def _groups(tables: Tables) -> list[Tables]:
    """The runs, with those that are being merged as one."""
    return [list(group) for _, group in groupby(tables, attrgetter("destination"))]


def _joined(groups: Sequence[Tables]) -> Tables:
    return list(chain.from_iterable(groups))


def _size(tables: Tables) -> int:
    return sum(map(attrgetter("live_size"), tables))


def is_oversized(table: TableInfo, limit: int) -> bool:
    """Whether a table takes several steps to rewrite."""
    return table.size > 2 * limit


def _due_windows(groups: list[Tables]) -> Iterator[Tables]:
    """Adjacent runs to merge, and alternatives in case they do not fit on the disk."""
    if len(groups) < 2:
        return
    sizes, idle = [*map(_size, groups)], [not group[0].into for group in groups]
    markers = sum(table.removed for table in _joined(groups[:-1]))
    may_be_half_dead = sum(sizes[:-1]) >= sizes[-1] or 2 * markers >= sum(table.entries for table in groups[-1])
    if may_be_half_dead and all(idle) and len(groups) <= MERGED_RUNS_MAX:
        yield _joined(groups)
    if len(groups) <= RUNS_MAX:
        return
    windows = {
        (start, stop): sizes[start:stop]
        for start in range(len(groups))
        for stop in range(start + 2, min(start + MERGED_RUNS_MAX, len(groups)) + 1)
        # Beside a merge under way, a lopsided one is not worth it.
        if all(idle) or (all(idle[start:stop]) and _skew(sizes[start:stop]) < 1 / 3)
    }
    if windows:
        # Many runs of one size gain the most for each byte written. Of similar windows, the smaller one ends sooner.
        best = min(windows, key=lambda span: _skew(windows[span]) * sum(windows[span]) ** 0.1)
        for start, stop in best, min(windows, key=lambda span: sum(windows[span])):
            yield _joined(groups[start:stop])


def _skew(sizes: list[int]) -> float:
    return max(sizes) / sum(sizes)


def _merge_step(group: Tables, tables: Tables, limit: int) -> CompactionStep:
    """The next step of merging `group` into its oldest run. It skips the tables of that run which nothing overlaps."""
    run = group[-1].destination
    sources = frozenset(table.run_id for table in group) - {run}
    step = CompactionStep(tuple(group), run, _size(group), limit, sources=sources, bottom=group[-1] is tables[-1])
    if not limit:
        return step
    position = min(table.first for table in group if table.run_id != run)
    ahead = sorted((table for table in group if table.largest >= position), key=attrgetter("first"))
    taken, until = _next_inputs(ahead, limit)
    inputs = tuple(table for table in group if table.number in taken)
    if len(inputs) == 1 and not inputs[0].start and not inputs[0].removed and limit < 4 * inputs[0].size:
        return step._replace(inputs=inputs, space=0, moves=True)
    # A merge only begins if it can end. An input is freed when all of it has been copied.
    held = 0 if group[0].into else len(sources) + 1
    output = limit + _size([table for table in inputs if is_oversized(table, limit)])
    space = min(output + held * limit, step.space)
    return step._replace(inputs=inputs, until=until, space=space, later_space=max(space - output, 0))


def _next_inputs(ahead: Tables, limit: int) -> tuple[set[int], bytes | None]:
    """The numbers of enough tables to fill an output table, and the key at which the others begin."""
    runs: dict[int, list[TableInfo]] = {}
    taken, reach = set[int](), b""
    for table in ahead:
        run = runs.setdefault(table.run_id, [])
        after_gap = taken and table.first > reach and limit < 4 * table.size
        if after_gap or len(run) == _INPUTS_PER_RUN or _size(run[1:]) >= limit:
            return taken, table.first
        run.append(table)
        taken.add(table.number)
        reach = max(reach, table.largest)
    return taken, None


def _coalescing_steps(run: Tables, limit: int) -> Iterator[CompactionStep]:
    for start in range(len(run) - 1):
        stop, size = start + 1, run[start].size
        while stop < min(len(run), start + _COALESCED_MAX) and 2 * (size + run[stop].size) <= limit:
            stop, size = stop + 1, size + run[stop].size
        if stop > start + 1:
            yield CompactionStep(tuple(run[start:stop]), run[start].run_id, size)
