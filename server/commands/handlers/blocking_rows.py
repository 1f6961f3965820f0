"""Rows of the command table: blocking commands."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.events import first_pop_events
from everwrite.server.commands.handlers.rows import Native, Row, key, key_count, key_range
from everwrite.server.commands.types.lists.rows import item_move_events

_RUN = Native("blocking_commands")
_FIRST_OF = (key_range(1, -2, 1, "RW access delete"),)
_COUNTED = (key_count(2, "RW access delete"),)
_MOVE = (key(1, "RW access delete"), key(2, "RW insert"))

ROWS: tuple[Row, ...] = (
    Row("blpop", -3, "write blocking", "@list", "2.0.0", "Pop the first item of a list, waiting for one",
        syntax="key... timeout", keys=_FIRST_OF, run=_RUN, merge=merges.POPS, event=first_pop_events),
    Row("brpop", -3, "write blocking", "@list", "2.0.0", "Pop the last item of a list, waiting for one",
        syntax="key... timeout", keys=_FIRST_OF, run=_RUN, merge=merges.POPS, event=first_pop_events),
    Row("blmove", 6, "write denyoom blocking atomic", "@list", "6.2.0",
        "Pop an item from one list and push it to another, waiting for one",
        syntax="source destination (LEFT|RIGHT) (LEFT|RIGHT) timeout", keys=_MOVE, run=_RUN, merge=merges.MOVES_ELEMENT,
        event=item_move_events),
    Row("brpoplpush", 4, "write denyoom blocking atomic", "@list", "2.2.0",
        "Move the last item of one list to the front of another, waiting for one (use BLMOVE)",
        syntax="source destination timeout", keys=_MOVE, run=_RUN, merge=merges.MOVES_ELEMENT, event=item_move_events),
    Row("blmpop", -5, "write blocking", "@list", "7.0.0", "Pop items from the first non-empty list, waiting for one",
        syntax="timeout numkeys key... (LEFT|RIGHT) [COUNT count]", keys=_COUNTED, run=_RUN, merge=merges.POPS,
        event=first_pop_events),
    Row("bzpopmin", -3, "write blocking fast", "@sortedset", "5.0.0",
        "Pop the member with the lowest score, waiting for one", syntax="key... timeout", keys=_FIRST_OF, run=_RUN,
        merge=merges.POPS, event=first_pop_events),
    Row("bzpopmax", -3, "write blocking fast", "@sortedset", "5.0.0",
        "Pop the member with the highest score, waiting for one", syntax="key... timeout", keys=_FIRST_OF, run=_RUN,
        merge=merges.POPS, event=first_pop_events),
    Row("bzmpop", -5, "write blocking", "@sortedset", "7.0.0",
        "Pop members from the first non-empty sorted set, waiting for one",
        syntax="timeout numkeys key... (MIN|MAX) [COUNT count]", keys=_COUNTED, run=_RUN, merge=merges.POPS,
        event=first_pop_events),
    Row("client|unblock", -3, "admin noscript loading stale", "@connection", "5.0.0",
        "End the blocking command of a client of this node", syntax="client-id [TIMEOUT|ERROR]",
        differs="Does not end a WAIT."),
)  # fmt: skip
