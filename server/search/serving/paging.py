"""The unread rows of a cursor. Sans-I/O.

Of a streamed plan it holds one chunk of rows, and the position after it. The shards keep nothing: each chunk is the
query again, from that position. Of any other plan it holds the complete result.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.aggregation.pipeline import Stage, evaluated
from everwrite.server.search.messages import Partial
from everwrite.server.search.querying.options import Options
from everwrite.server.search.querying.plans import plan_of
from everwrite.server.search.schema.definitions import Definition
from everwrite.server.search.serving.replies import Results, encoded, results_of
from everwrite.server.search.serving.shard import common_definition
from everwrite.server.search.steps import Allowance, Steps, batches, sorted_in_steps
from everwrite.server.search.values import TIE_BREAK, Row, size_of

__all__ = ["CHUNK_BYTES", "Pages"]

# Of the rows of one chunk, from all shards.
CHUNK_BYTES: Final = 16 << 20


class Pages:
    """Takes chunks of rows, and gives pages. The rows count in `memory`. Its methods raise `CommandError`.

    Attributes:
        count: The rows of a page.
        definition: The prefixes of the index that the rows came from. Its name may mean another index by now.
        after: The sort values and the key of the last row that was fetched; empty at the start. None: do not stream.
        is_complete: No further chunk is needed.
        is_intact: No row has been lost. False while a method that moves rows runs, and after it has failed.
    """

    def __init__(self, options: Options, memory: Allowance, *, may_stream: bool) -> None:
        self._options, self._memory, self.count = options, memory, options.cursor_count
        self.definition = Definition()
        self.after: Row | None = {} if may_stream else None
        self.is_complete, self.is_intact = False, True
        self._rows: deque[Row] = deque()
        self._total, self._warnings = 0, list[str]()
        self._record = b""  # of the definition
        self._stages: list[Stage] = []  # with what is left of their offsets and counts

    @property
    def is_finished(self) -> bool:
        """Whether all rows have been read."""
        return self.is_complete and not self._rows

    @property
    def needs_chunk(self) -> bool:
        """Whether the next page lacks rows. Large rows make it shorter."""
        return not self.is_complete and len(self._rows) < self.count and self._memory.used < CHUNK_BYTES

    def add_chunk(self, partials: Sequence[Partial], memory: Allowance) -> Steps[None]:
        """Add what the shards have answered for `after`. Raises `ShardsDisagree` without a change."""
        definition, record = common_definition(partials), partials[0].record
        self.is_intact = False
        # Even an added field can change the order of rows.
        if self._record not in (b"", record):
            raise CommandError("ERR the index of the cursor has changed: run the query again")
        self._warnings = [*{*self._warnings, *(text for each in partials for text in each.warnings)}]
        if not self._record:
            self._record, self.definition = record, Definition(prefixes=definition.prefixes)
            self._memory.add(len(record))
            plan = plan_of(self._options, definition, {})
            if self.after is not None and plan.is_streamed:
                self._total = sum(each.total for each in partials)
                self._stages = [replace(each) for each in plan.stages]
                if self._stages[0].order:
                    self._stages[0].expressions = []  # the shards have applied them
            else:
                self._total, rows, _ = yield from results_of(self._options, plan, partials, memory, whole=False)
                self.is_complete = True
        if self._stages:
            rows = yield from self._passed((yield from self._merged(partials)), memory)
        memory.add(-memory.used)  # the cursor counts its rows
        for some in batches(rows, 512):
            self._rows += some
            self._memory.add(sum(map(size_of, some)))
            yield None
        self.is_intact = True

    def _merged(self, partials: Sequence[Partial]) -> Steps[list[Row]]:
        """The rows up to the earliest end of a shard's chunk, where the next chunk begins."""
        rows, stage = [row for each in partials for row in each.state], self._stages[0]
        if len(partials) > 1:
            rows = yield from sorted_in_steps(rows, stage.key_of, len(rows))
        if ends := [stage.key_of(each.state[-1]) for each in partials if each.is_cut]:
            del rows[bisect_right(rows, min(ends), key=stage.key_of) :]
            self.after = {name: rows[-1].get(name) for name in (TIE_BREAK, *stage.operands)}
        self.is_complete = not ends
        return rows

    def _passed(self, rows: list[Row], memory: Allowance) -> Steps[list[Row]]:
        """The rows that pass the expressions and limits of all stages."""
        for stage in self._stages:
            kept = yield from evaluated(stage, rows, memory)
            self._total -= len(rows) - len(kept)
            rows = kept[stage.offset :][: stage.count]
            stage.offset, stage.count = max(stage.offset - len(kept), 0), stage.count - len(rows)
            self.is_complete |= not stage.count
        return rows

    def take_page(self, protocol: int) -> Steps[bytes]:
        """Remove up to `count` rows, and encode them."""
        self.is_intact, rows = False, []
        for some in batches(range(min(self.count, len(self._rows))), 512):
            rows += (taken := [self._rows.popleft() for _ in some])
            self._memory.add(-sum(map(size_of, taken)))
            yield None
        reply = yield from encoded(Results(self._total, rows, self._warnings), self._options, protocol)
        self.is_intact = True
        return reply
