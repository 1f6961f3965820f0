"""Rows of the command table: bitmap commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key, key_range
from everwrite.server.commands.types.strings.rows import SIZE_LIMIT

_RUN: Final = Native("bitmap_commands")
_BITS: Final = Merge(Outcome.ORDERED, "Writes to different bits all survive; for one bit the last writer wins.")

GROUP = "bitmap"
ROWS: tuple[Row, ...] = (
    Row("getbit", 3, "readonly fast", "@bitmap", "2.2.0", "Get one bit of a string", syntax="key offset",
        keys=(key(1, "RO access"),), run=_RUN),
    Row("setbit", 4, "write denyoom", "@bitmap", "2.2.0", "Set one bit of a string", syntax="key offset value",
        keys=(key(1, "RW access update"),), run=_RUN, merge=_BITS,
        differs=SIZE_LIMIT),
    Row("bitcount", -2, "readonly", "@bitmap", "2.6.0", "Count the set bits of a string",
        syntax="key [start [stop [BYTE|BIT]]]", keys=(key(1, "RO access"),), run=_RUN),
    Row("bitpos", -3, "readonly", "@bitmap", "2.8.7", "Find the first set or clear bit of a string",
        syntax="key bit [start [stop [BYTE|BIT]]]", keys=(key(1, "RO access"),), run=_RUN),
    Row("bitop", -4, "write denyoom", "@bitmap", "2.6.0", "Store a bitwise combination of strings",
        syntax="(AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE) destination key...",
        keys=(key(2, "OW update"), key_range(3, -1, 1, "RO access")), run=_RUN, merge=merges.LAST_WRITER, event="set"),
    Row("bitfield", -2, "write denyoom", "@bitmap", "3.2.0", "Get, set and increment integers within a string",
        syntax="key [GET encoding offset|SET encoding offset value|INCRBY encoding offset increment"
        "|OVERFLOW (WRAP|SAT|FAIL)]...",
        keys=(key(1, "RW access update variable_flags"),), run=Native("bitfield_commands"),
        merge=_BITS.but("INCRBY", merges.REWRITES), event="setbit", differs=SIZE_LIMIT),
    Row("bitfield_ro", -2, "readonly fast", "@bitmap", "6.0.0", "Get integers within a string",
        syntax="key [GET encoding offset]...", keys=(key(1, "RO access"),), run=Native("bitfield_commands")),
)  # fmt: skip
