"""Rows of the command table: search. `since` is the version of RediSearch."""

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.index_catalog import put_index
from everwrite.server.commands.handlers.rows import Row

_READ = "readonly noscript"
_SUBSET = "[Search](search.md) lists the supported options."

ROWS: tuple[Row, ...] = (
    Row("ft.create", -5, "write noscript", "@search", "1.0.0", "Create an index, in all regions",
        merge=merges.INDEXES, differs=_SUBSET),
    Row("ft.dropindex", -2, "write noscript", "@search @dangerous", "2.0.0", "Drop an index, and with DD its documents",
        merge=merges.INDEXES),
    Row("ft.search", -3, _READ, "@search", "1.0.0", "Find the documents that match a query", differs=_SUBSET),
    Row("ft.aggregate", -3, _READ, "@search", "1.1.0", "Transform and group the documents that match a query",
        differs=_SUBSET),
    Row("ft.info", 2, _READ, "@search", "1.0.0", "Describe an index"),
    Row("ft._list", 1, "readonly noscript", "@search", "2.0.0", "List the indexes of the selected database"),
    Row("ew.query", -3, f"{_READ} internal skip_monitor skip_slowlog", "", "0.5.0",
        "Used between nodes: run a search command on some partitions"),
    Row("ew.putindex", 5, "noscript may_replicate routed everywhere internal skip_monitor", "@write", "0.5.0",
        "Used between nodes: replace the definition of an index if it is the expected one", run=put_index,
        merge=merges.INDEXES),
)  # fmt: skip
