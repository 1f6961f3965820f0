"""Rows of the command table: bitmap commands."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_range
from everwrite.server.commands.types.strings.rows import SIZE_LIMIT

ROWS: tuple[Row, ...] = (
    Row("getbit", 3, "readonly fast", "@bitmap", "2.2.0", "Get one bit of a string", keys=(key(1, "RO access"),),
        run=Native("bitmap_commands")),
    Row("setbit", 4, "write denyoom", "@bitmap", "2.2.0", "Set one bit of a string",
        keys=(key(1, "RW access update"),), run=Native("bitmap_commands"), merge=merges.BITS, differs=SIZE_LIMIT),
    Row("bitcount", -2, "readonly", "@bitmap", "2.6.0", "Count the set bits of a string", keys=(key(1, "RO access"),),
        run=Native("bitmap_commands")),
    Row("bitpos", -3, "readonly", "@bitmap", "2.8.7", "Find the first set or clear bit of a string",
        keys=(key(1, "RO access"),), run=Native("bitmap_commands")),
    Row("bitop", -4, "write denyoom", "@bitmap", "2.6.0", "Store a bitwise combination of strings",
        keys=(key(2, "OW update"), key_range(3, -1, 1, "RO access")), run=Native("bitmap_commands"),
        merge=merges.LAST_WRITER, event="set"),
    Row("bitfield", -2, "write denyoom", "@bitmap", "3.2.0", "Get, set and increment integers within a string",
        keys=(key(1, "RW access update variable_flags"),), run=Native("bitfield_commands"), merge=merges.BITFIELD,
        differs=SIZE_LIMIT, event="setbit"),
    Row("bitfield_ro", -2, "readonly fast", "@bitmap", "6.0.0", "Get integers within a string",
        keys=(key(1, "RO access"),), run=Native("bitfield_commands")),
)  # fmt: skip
