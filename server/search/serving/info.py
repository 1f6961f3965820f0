"""FT.INFO. Clients read its definition and attributes by position, so their order is that of Redis."""

from collections.abc import Sequence
from typing import Any

from everwrite.bindings.access import key_count
from everwrite.server.commands.resp.resp import encode
from everwrite.server.search.indexing.index import Subset
from everwrite.server.search.indexing.indexes import Entry
from everwrite.server.search.messages import Partial
from everwrite.server.search.schema.definitions import EF_RUNTIME, Definition, Field
from everwrite.server.search.steps import Steps

__all__ = ["info_reply", "statistics_of"]


def statistics_of(entry: Entry, subset: Subset | None, *, is_current: bool) -> Steps[Partial]:
    """One node's figures. Those of documents are for its `subset` of the keys."""
    if (indexer := entry.indexer) is None:
        return Partial(entry.record, statistics={"progress": 0.0, "error": entry.error})
    index = indexer.index
    (snapshot, live), failed, failure = index.open_snapshot(), index.failed.copy(), index.last_failure
    try:
        if subset is not None:
            shown = yield from index.subset(live | failed, *subset)
            live, failed, failure = live & shown, failed & shown, failure if failure and subset[1](failure[0]) else None
    finally:
        index.close_snapshot(snapshot)
    done, left = len(index.ids), indexer.queued
    if indexer.is_scanning:
        done, left = indexer.scanned, key_count(indexer.source.store) - indexer.scanned
    statistics = {
        "progress": 1.0 if is_current else done / (done + max(left, 1)),
        "error": "" if is_current else entry.error,
        "failures": len(failed),
        "failure": failure,
        "ids": len(index.keys),
        "terms": sum(len(each.terms) for each in index.terms.values() if each.field.type == "TEXT"),
        "records": sum(each.terms.occurrences for each in index.terms.values()),
        "term_bytes": sum(each.size_bytes for each in index.terms.values()),
        "vector_bytes": sum(each.size_bytes for each in index.vectors.values()),
        "bytes": indexer.size_bytes,
        "backlog": sum(each.vectors.backlog for each in index.vectors.values()),
    }
    return Partial(entry.record, len(live), statistics=statistics)


def _attribute(field: Field, protocol: int) -> object:
    shown: dict[str, object] = {"identifier": field.identifier, "attribute": field.name, "type": field.type}
    if field.type == "TEXT":
        shown["WEIGHT"] = field.weight
    elif field.type == "TAG":
        shown["SEPARATOR"] = field.separator
    elif field.type == "VECTOR":
        shown |= {"algorithm": field.algorithm, "data_type": field.data_type, "dim": field.dimensions}
        shown["distance_metric"] = field.metric
        if field.algorithm == "HNSW":
            shown |= {"M": field.links, "ef_construction": field.ef_construction}
            # Redis omits it, but an export rebuilds the definition from this reply.
            if field.ef_runtime != EF_RUNTIME:
                shown["ef_runtime"] = field.ef_runtime
    if protocol == 3:
        return shown | {"flags": field.flags}
    return [*(item for pair in shown.items() for item in pair), *field.flags]


def info_reply(name: bytes, definition: Definition, partials: Sequence[Partial], protocol: int) -> bytes:
    """The encoded reply, from the figures of all shards."""

    def total(figure: str) -> Any:
        return sum(each.statistics.get(figure, 0) for each in partials)

    def first(figure: str) -> Any:
        return next(filter(None, (each.statistics.get(figure) for each in partials)), None)

    key, reason = first("failure") or ("N/A", "N/A")
    progress = total("progress") / len(partials)
    reply = {
        "index_name": first("name") or name,
        "index_options": definition.hints,
        "index_definition": {
            "key_type": "JSON" if definition.json else "HASH",
            "prefixes": definition.prefixes,
            **({} if definition.language == "english" else {"default_language": definition.language}),
            "default_score": definition.score,
        },
        "attributes": [_attribute(each, protocol) for each in definition.fields.values()],
        "num_docs": sum(each.total for each in partials),
        "max_doc_id": total("ids"),
        "num_terms": total("terms"),
        "num_records": total("records"),
        "inverted_sz_mb": total("term_bytes") / (1 << 20),
        "vector_index_sz_mb": total("vector_bytes") / (1 << 20),
        "total_index_memory_sz_mb": total("bytes") / (1 << 20),
        "hash_indexing_failures": total("failures"),
        "indexing": int(progress < 1),
        "percent_indexed": progress,
        "hnsw_backlog": total("backlog"),
        **({"stopwords_list": sorted(definition.stop_words)} if definition.has_own_stop_words else {}),
        **({"aliases": aliases} if (aliases := first("aliases")) else {}),
        "Index Errors": {
            "indexing failures": total("failures"),
            "last indexing error": reason,
            "last indexing error key": key,
            "background indexing status": first("error") or "OK",
        },
    }
    return encode(reply, protocol)
