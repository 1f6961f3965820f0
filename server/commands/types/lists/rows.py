"""Rows of the command table: list commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.events import Event, Executed, first_pop_events
from everwrite.server.commands.handlers.merges import Merge, Order, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key, key_count
from everwrite.server.commands.resp.arguments import word

_RUN = Native("list_commands")
_READ = (key(1, "RO access"),)
_PUSH = (key(1, "RW insert"),)
_POP = (key(1, "RW access delete"),)
_MOVE = (key(1, "RW access delete"), key(2, "RW insert"))
_SETS_ITEM: Final = Merge(Outcome.ORDERED, "For one item the last writer wins; it survives a concurrent removal.")
_PUSHES: Final = Merge(Outcome.ORDERED, "All pushes survive, ordered by their timestamps.")


def item_move_events(command: Executed) -> list[Event]:
    """A push to the second list, and a pop from the first."""
    sides = ("right", "left") if "rpoplpush" in command.name else (word(command.words[3]), word(command.words[4]))
    return [("l", f"{sides[1][0]}push", command.keys[1]), ("l", f"{sides[0][0]}pop", command.keys[0])]


GROUP = "list"
ROWS: tuple[Row, ...] = (
    Row("lpush", -3, "write denyoom fast", "@list", "1.0.0", "Prepend items to a list", syntax="key element...",
        keys=_PUSH, run=_RUN, merge=_PUSHES),
    Row("rpush", -3, "write denyoom fast", "@list", "1.0.0", "Append items to a list", syntax="key element...",
        keys=_PUSH, run=_RUN, merge=_PUSHES),
    Row("lpushx", -3, "write denyoom fast", "@list", "2.2.0", "Prepend items to a list if it exists",
        syntax="key element...", keys=_PUSH, run=_RUN, merge=merges.IF_PRESENT, event="lpush"),
    Row("rpushx", -3, "write denyoom fast", "@list", "2.2.0", "Append items to a list if it exists",
        syntax="key element...", keys=_PUSH, run=_RUN, merge=merges.IF_PRESENT, event="rpush"),
    Row("lpop", -2, "write fast", "@list", "1.0.0", "Remove and return the first items of a list", syntax="key [count]",
        keys=_POP, run=_RUN, merge=merges.POPS),
    Row("rpop", -2, "write fast", "@list", "1.0.0", "Remove and return the last items of a list", syntax="key [count]",
        keys=_POP, run=_RUN, merge=merges.POPS),
    Row("lmpop", -4, "write", "@list", "7.0.0", "Pop items from the first list that has any",
        syntax="numkeys key... (LEFT|RIGHT) [COUNT count]", keys=(key_count(1, "RW access delete"),), run=_RUN,
        merge=merges.POPS, event=first_pop_events),
    Row("lmove", 5, "write denyoom atomic", "@list", "6.2.0", "Pop an item from one list and push it to another",
        syntax="source destination (LEFT|RIGHT) (LEFT|RIGHT)", keys=_MOVE, run=_RUN, merge=merges.MOVES_ELEMENT,
        event=item_move_events),
    Row("rpoplpush", 3, "write denyoom atomic", "@list", "1.2.0",
        "Move the last item of one list to the front of another (use LMOVE)", syntax="source destination", keys=_MOVE,
        run=_RUN, merge=merges.MOVES_ELEMENT, event=item_move_events),
    Row("llen", 2, "readonly fast", "@list", "1.0.0", "Count the items of a list", syntax="key", keys=(key(1, "RO"),),
        run=_RUN),
    Row("lrange", 4, "readonly", "@list", "1.0.0", "Get a range of items", syntax="key start stop", keys=_READ,
        run=_RUN),
    Row("lindex", 3, "readonly", "@list", "1.0.0", "Get an item by its index", syntax="key index", keys=_READ,
        run=_RUN),
    Row("lpos", -3, "readonly", "@list", "6.0.6", "Find the indexes of matching items",
        syntax="key element [RANK rank] [COUNT count] [MAXLEN limit]", keys=_READ, run=_RUN),
    Row("lset", 4, "write denyoom", "@list", "1.0.0", "Replace an item by its index", syntax="key index element",
        keys=(key(1, "RW update"),), run=_RUN,
        merge=_SETS_ITEM.at(Order.HOME)),
    Row("linsert", 5, "write denyoom", "@list", "2.2.0", "Insert an item before or after another",
        syntax="key (BEFORE|AFTER) pivot element", keys=_PUSH, run=_RUN, merge=merges.INSERTS.at(Order.HOME)),
    Row("lrem", 4, "write", "@list", "1.0.0", "Remove items by their value", syntax="key count element",
        keys=(key(1, "RW delete"),), run=_RUN, merge=merges.REMOVES_RANGE.at(Order.CLAIM)),
    Row("ltrim", 4, "write", "@list", "1.0.0", "Remove the items outside a range", syntax="key start stop",
        keys=(key(1, "RW delete"),), run=_RUN, merge=merges.REMOVES_RANGE),
)  # fmt: skip
