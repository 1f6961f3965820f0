"""Rows of the command table: search. `since` is the version of RediSearch."""

from typing import Final

from everwrite.server.commands.handlers.index_catalog import put_index
from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import Row

_READ = "readonly noscript"
_SUBSET = "[Search](search.md) lists the supported options."
_QUERY: Final = "[LIMIT offset count] [PARAMS count (name value)...] [TIMEOUT milliseconds] [DIALECT dialect]"
_INDEXES: Final = Merge(Outcome.ORDERED, "For one index the last writer wins.")

ROWS: tuple[Row, ...] = (
    Row("ft.create", -5, "write noscript", "@search", "1.0.0", "Create an index, in all regions",
        syntax="index [ON (HASH|JSON)] [PREFIX count prefix...] [LANGUAGE language] [SCORE score] "
        "[STOPWORDS count [word...]] "
        "SCHEMA (field [AS name] (TEXT|TAG|NUMERIC|GEO|VECTOR) [option...])...", merge=_INDEXES, differs=_SUBSET),
    Row("ft.dropindex", -2, "write noscript", "@search @dangerous", "2.0.0", "Drop an index, and with DD its documents",
        syntax="index [DD]", merge=_INDEXES),
    Row("ft.alter", -6, "write noscript", "@search", "1.2.0", "Add fields to an index, in all regions",
        syntax="index SCHEMA ADD (field [AS name] (TEXT|TAG|NUMERIC|GEO|VECTOR) [option...])...", merge=_INDEXES),
    Row("ft.aliasadd", 3, "write noscript", "@search", "1.4.0", "Give an index an alias, in all regions",
        syntax="alias index", merge=_INDEXES),
    Row("ft.aliasupdate", 3, "write noscript", "@search", "1.4.0", "Give an index an alias, also one of another index",
        syntax="alias index", merge=_INDEXES),
    Row("ft.aliasdel", 2, "write noscript", "@search", "1.4.0", "Remove an alias", syntax="alias", merge=_INDEXES),
    Row("ft.search", -3, _READ, "@search", "1.0.0", "Find the documents that match a query",
        syntax=f"index query [NOCONTENT] [WITHSCORES] [RETURN count field...] [SORTBY field [ASC|DESC]] {_QUERY}",
        differs=_SUBSET),
    Row("ft.aggregate", -3, _READ, "@search", "1.1.0", "Transform and group the documents that match a query",
        syntax="index query [LOAD count field...] [APPLY expression AS name] [FILTER expression] "
        f"[GROUPBY count field... [REDUCE function count argument...]] [SORTBY count field...] {_QUERY}",
        differs=_SUBSET),
    Row("ft.cursor", -4, _READ, "@search", "1.1.0", "Read the next rows of an aggregate, or drop them",
        syntax="(READ|DEL) index cursor [COUNT count]"),
    Row("ft.tagvals", 3, _READ, "@search", "1.0.0", "List the distinct values of a tag field", syntax="index field"),
    Row("ft.info", 2, _READ, "@search", "1.0.0", "Describe an index", syntax="index"),
    Row("ft._list", 1, "readonly noscript", "@search", "2.0.0", "List the indexes of the selected database"),
    Row("ew.query", -3, f"{_READ} internal skip_monitor skip_slowlog", "", "0.5.0",
        "Used between nodes: run a search command on some partitions"),
    Row("ew.putindex", 5, "noscript may_replicate routed everywhere internal skip_monitor", "@write", "0.5.0",
        "Used between nodes: replace the definition of an index if it is the expected one", run=put_index,
        merge=_INDEXES),
)  # fmt: skip
