"""Rows of the command table: list commands."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_count

_RUN = Native("list_commands")
_READ = (key(1, "RO access"),)
_PUSH = (key(1, "RW insert"),)
_POP = (key(1, "RW access delete"),)
_MOVE = (key(1, "RW access delete"), key(2, "RW insert"))

ROWS: tuple[Row, ...] = (
    Row("lpush", -3, "write denyoom fast", "@list", "1.0.0", "Prepend items to a list", keys=_PUSH, run=_RUN,
        merge=merges.PUSHES),
    Row("rpush", -3, "write denyoom fast", "@list", "1.0.0", "Append items to a list", keys=_PUSH, run=_RUN,
        merge=merges.PUSHES),
    Row("lpushx", -3, "write denyoom fast", "@list", "2.2.0", "Prepend items to a list if it exists", keys=_PUSH,
        run=_RUN, merge=merges.PUSHES, event="lpush"),
    Row("rpushx", -3, "write denyoom fast", "@list", "2.2.0", "Append items to a list if it exists", keys=_PUSH,
        run=_RUN, merge=merges.PUSHES, event="rpush"),
    Row("lpop", -2, "write fast", "@list", "1.0.0", "Remove and return the first items of a list", keys=_POP, run=_RUN,
        merge=merges.POPS),
    Row("rpop", -2, "write fast", "@list", "1.0.0", "Remove and return the last items of a list", keys=_POP, run=_RUN,
        merge=merges.POPS),
    Row("lmpop", -4, "write", "@list", "7.0.0", "Pop items from the first list that has any",
        keys=(key_count(1, "RW access delete"),), run=_RUN, merge=merges.POPS),
    Row("lmove", 5, "write denyoom atomic", "@list", "6.2.0", "Pop an item from one list and push it to another",
        keys=_MOVE, run=_RUN, merge=merges.MOVES_ELEMENT),
    Row("rpoplpush", 3, "write denyoom atomic", "@list", "1.2.0",
        "Move the last item of one list to the front of another (use LMOVE)", keys=_MOVE, run=_RUN,
        merge=merges.MOVES_ELEMENT),
    Row("llen", 2, "readonly fast", "@list", "1.0.0", "Count the items of a list", keys=(key(1, "RO"),), run=_RUN),
    Row("lrange", 4, "readonly", "@list", "1.0.0", "Get a range of items", keys=_READ, run=_RUN),
    Row("lindex", 3, "readonly", "@list", "1.0.0", "Get an item by its index", keys=_READ, run=_RUN),
    Row("lpos", -3, "readonly", "@list", "6.0.6", "Find the indexes of matching items", keys=_READ, run=_RUN),
    Row("lset", 4, "write denyoom", "@list", "1.0.0", "Replace an item by its index", keys=(key(1, "RW update"),),
        run=_RUN, merge=merges.LSET),
    Row("linsert", 5, "write denyoom", "@list", "2.2.0", "Insert an item before or after another", keys=_PUSH, run=_RUN,
        merge=merges.INSERTS),
    Row("lrem", 4, "write", "@list", "1.0.0", "Remove items by their value", keys=(key(1, "RW delete"),), run=_RUN,
        merge=merges.REMOVES_RANGE),
    Row("ltrim", 4, "write", "@list", "1.0.0", "Remove the items outside a range", keys=(key(1, "RW delete"),),
        run=_RUN, merge=merges.REMOVES_RANGE),
)  # fmt: skip
