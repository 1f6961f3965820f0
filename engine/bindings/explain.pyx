"""Why a key shows what it shows, and when it was last written."""

from libc.stdint cimport INT64_MAX, int64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, is_type_kind
from everwrite.crdt.last_updates cimport ForgottenUpdates, has_ended_by_expiry, newest_client_update
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_MULTI, KIND_NONE, KIND_STRING, Collection, Row, head_context_dict, head_count,
    head_deadline, head_find, row_fraction, row_live, rows_sum, wide_t,
)
from everwrite.keys.data_type cimport DataType
from everwrite.replica.store cimport Store
from everwrite.types.registers.registers cimport op_register_load
from everwrite.types.strings.siblings cimport op_siblings
from everwrite.types.strings.strings cimport op_get
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.status cimport Status

from everwrite.replica.locking import Locked
from everwrite.types.table import KIND_NAMES, KINDS


cdef dict _dot(Dot dot):
    return {
        "origin": dot.origin,
        "timestamp": dot.timestamp,
        "physical_ms": dot.timestamp >> 16,
        "logical": dot.timestamp & 0xFFFF,
    }


def why(Store store not None, bytes key not None):
    """What a key shows and by which rule; origins as ints, times in Unix ms.

    Returns a dict: "key", "type", "value" (of all types that show one), "visible" (the dot of the write that shows, or
    None), "rule" (words), "context" (origin -> timestamp), "lost" (dots of concurrent register writes that lost, the
    newest only), "expires_at_ms" (or None), "substates" (what the key holds of each type that it was ever written as,
    and always of register, counter, set and map).
    """
    cdef Slice name = slice_of(<const unsigned char*>key, len(key))
    cdef Slice value
    cdef wide_t total
    cdef Dot newest
    cdef int status, what
    cdef Collection held
    cdef int j
    cdef size_t i
    with nogil:
        store.lock()
        status = store.keyspace.begin(name)
    try:
        store._check(status)
        what = status
        head = store.keyspace.head
        visible = None
        expired = store.keyspace.expired
        context = head_context_dict(&store.keyspace.head)
        live = rows_sum(head.rows, head.size, &total, &newest)
        written = bool(head.has_register and not head.tombstone)
        substates = {
            "register": None if not head.has_register else {
                "dot": _dot(head.dot), "deleted": bool(head.tombstone),
            },
            "counter": [
                {
                    "origin": head.rows[i].origin,
                    "amount": _amount(&head.rows[i]),
                    "timestamp": head.rows[i].counter,
                }
                for i in range(head.size)
                if row_live(&head.rows[i])
            ],
            "set": {"elements": 0, "newest": None},
            "map": {"fields": 0, "newest": None},
        }
        for j in range(head.collection_count):
            held = head.collections[j]
            if not is_type_kind(held.kind):
                continue
            substates[KIND_NAMES[held.kind]] = {
                KINDS[held.kind].unit: held.count,
                "newest": _dot(held.newest) if held.count else None,
            }
            if held.kind == what:
                visible = _dot(held.newest)
        if what == KIND_STRING:
            by_rows = live and (not written or newest.timestamp > head.dot.timestamp)
            visible = _dot(newest) if by_rows else _dot(head.dot)
            if head_count(&head, KIND_BITS):
                written, visible = True, _dot(head_find(&head, KIND_BITS).newest)
        answer = {
            "key": key,
            "type": KIND_NAMES[what],
            "visible": visible,
            "rule": _rule(
                what, written, live, bool(head.has_register), expired, bool(head.has_lost), substates,
                store.keyspace.has_policies,
            ),
            "context": context,
            "lost": [_dot(head.lost)] if head.has_lost else [],
            "expires_at_ms": head_deadline(&head) or None,
            "substates": substates,
        }
        if head_count(&head, KIND_BITS) and answer["rule"].startswith("lww"):
            answer["rule"] = "bits: the newest write of each bit, over the newest write of the whole string"
        elif what == KIND_NONE and head.deleted.timestamp and head.deleted.timestamp == head.dot.timestamp:
            answer["rule"] = "delete-wins: the delete has also removed concurrent updates"
        if what == KIND_STRING:
            with nogil:
                status = op_get(store.keyspace, name, &value)
            if status != Status.ERR_SIBLINGS:
                # Its deadline may have passed since it was looked at.
                return answer | {"value": slice_bytes(value) if store._check(status) else b""}
        if TRAITS[what].replaced:
            with nogil:
                # Where there are buckets, a register is one of the values.
                status = (
                    op_siblings(store.keyspace, name)
                    if store.keyspace.has_policies else op_register_load(store.keyspace, name, KIND_MULTI)
                )
            answer |= {"type": KIND_NAMES[KIND_MULTI], "value": _values(store) if store._check(status) else []}
        elif what and not (TRAITS[what].listed or TRAITS[what].nested):
            answer["value"] = (<DataType>DATA_TYPES[what]).value(store.keyspace, INT64_MAX)
        return answer
    finally:
        store.unlock()


def last_writes(Store store not None, list keys not None):
    """For each stored key, the timestamp of its newest update by a client; negated if that has deleted the key.

    It is 0 for a key that has expired or was never written. Garbage collection forgets removals, and the store notes
    only a limited number of them. Without a note, a delete gives 0, and a removal of elements an earlier write.
    """
    cdef Slice name
    cdef int kind
    cdef int64_t newest, noted
    cdef ForgottenUpdates forgotten = store.maintenance.forgotten
    cdef list found = []
    cdef bytes key
    with Locked(store.keyspace):
        for key in keys:
            name = slice_of(<const unsigned char*>key, len(key))
            kind = store._check(store.keyspace.begin(name))
            newest = <int64_t>newest_client_update(&store.keyspace.head)
            # Compaction writes a note before its result is read, so one of the two shows the update.
            noted = <int64_t>forgotten.timestamp_of(name)
            if kind == KIND_NONE:
                has_expired = has_ended_by_expiry(&store.keyspace.head, newest, &store.keyspace.applied)
                found.append(0 if store.keyspace.expired or has_expired else -max(newest, noted))
            else:
                found.append(max(newest, noted, 1))
    return found


def forgotten_updates(Store store not None):
    """The store's `ForgottenUpdates`, from which `last_writes` takes what the keys no longer show."""
    return store.maintenance.forgotten


cdef list _values(Store store):
    cdef size_t i
    return [slice_bytes(store.keyspace.element.dots[i].value) for i in range(store.keyspace.element.size)]


cdef object _amount(const Row* row):
    whole = <int64_t>(<unsigned long long>row.total - <unsigned long long>row.floor_total)
    return whole + row_fraction(row) / 1e17 if row.fraction else whole


def _rule(what, written, live, has_register, expired, has_lost, substates, buckets):
    alive = ["string"] if written or live else []
    alive += [name for name in KIND_NAMES if name in substates and substates[name]["newest"]]
    if buckets and {"string", "multi"} <= set(alive):
        # They are siblings.
        alive.remove("string")
        what = KIND_MULTI if what == KIND_STRING else what
    if expired:
        return "expired: the deadline has passed"
    if what == KIND_NONE and "map" in alive:
        return "expired: the TTLs of all fields have passed"
    if what == KIND_NONE:
        return "deleted: nothing written is left that no delete has seen" if has_register else "never written"
    if len(alive) > 1:
        return f"type clash: {' and '.join(alive)} were written concurrently; the newest dot shows"
    if what != KIND_STRING:
        return KINDS[what].rule
    if live:
        return "counter: the register's integer plus every increment that no reset has seen"
    if has_lost:
        # The head keeps its last loser through later writes.
        return "lww: the highest timestamp, then the highest origin; a write has lost to this value or an earlier one"
    return "lww: the highest timestamp, then the highest origin"
