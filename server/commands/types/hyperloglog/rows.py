"""Rows of the command table: HyperLogLog commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.rows import Native, Row, key, key_range

_OWN_TYPE: Final = "A sketch is not a string: TYPE says hyperloglog, and string commands answer WRONGTYPE."

ROWS: tuple[Row, ...] = (
    Row("pfadd", -2, "write denyoom fast quiet_at_zero", "@hyperloglog", "2.8.9", "Add items to a HyperLogLog",
        keys=(key(1, "RW insert"),), run=Native("sketch_commands"), merge=merges.SKETCHES, differs=_OWN_TYPE),
    Row("pfcount", -2, "readonly", "@hyperloglog", "2.8.9", "Estimate the distinct items of HyperLogLogs",
        keys=(key_range(1, -1, 1, "RO access"),), run=Native("sketch_commands"),
        differs="In a cluster founded before release 0.5, estimates differ, with the same standard error.", event=""),
    Row("pfmerge", -2, "write denyoom", "@hyperloglog", "2.8.9", "Merge HyperLogLogs into one",
        keys=(key(1, "RW access insert"), key_range(2, -1, 1, "RO access")), run=Native("sketch_commands"),
        merge=merges.SKETCHES, differs=_OWN_TYPE, event="pfadd"),
    Row("pfdebug", 3, "admin", "@hyperloglog", "2.8.9", "Not supported: it examines Redis's encoding"),
    Row("pfselftest", 1, "admin", "@hyperloglog", "2.8.9", "Not supported: it tests Redis's encoding"),
)  # fmt: skip
