"""Rows of the command table: HyperLogLog commands."""

from typing import Final

from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key, key_range

_OWN_TYPE: Final = "A sketch is not a string: TYPE says hyperloglog, and string commands answer WRONGTYPE."
_RUN: Final = Native("sketch_commands")
_SKETCHES: Final = Merge(Outcome.COMMUTES, "The sketches of all regions unite.")

GROUP = "hyperloglog"
ROWS: tuple[Row, ...] = (
    Row("pfadd", -2, "write denyoom fast quiet_at_zero", "@hyperloglog", "2.8.9", "Add items to a HyperLogLog",
        syntax="key [element...]", keys=(key(1, "RW insert"),), run=_RUN, merge=_SKETCHES,
        differs=_OWN_TYPE),
    Row("pfcount", -2, "readonly", "@hyperloglog", "2.8.9", "Estimate the distinct items of HyperLogLogs",
        syntax="key...", keys=(key_range(1, -1, 1, "RO access"),), run=_RUN, event="",
        differs="In a cluster founded before release 0.5, estimates differ, with the same standard error."),
    Row("pfmerge", -2, "write denyoom", "@hyperloglog", "2.8.9", "Merge HyperLogLogs into one",
        syntax="destination [source...]", keys=(key(1, "RW access insert"), key_range(2, -1, 1, "RO access")), run=_RUN,
        merge=_SKETCHES, event="pfadd", differs=_OWN_TYPE),
    Row("pfdebug", 3, "admin", "@hyperloglog", "2.8.9", "Not supported: it examines Redis's encoding"),
    Row("pfselftest", 1, "admin", "@hyperloglog", "2.8.9", "Not supported: it tests Redis's encoding"),
)  # fmt: skip
