"""What an erasure does with single keys. Any thread may call it, and every function raises StorageError.

`cuts` has a timestamp by store id. A write is *old* unless it follows the cut of its store. The item `OTHER_STORES` is
the cut of the stores that have none.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport REGISTER_TOMBSTONE, put_register
from everwrite.crdt.clock cimport vector_dict
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    ARCHIVED_RUN, EMPTY_TAG, KIND_LAST, SPACE_USER, TAG_AT, Element, Head, Row, head_context_dict, head_count,
    head_deadline, head_hides_writes, head_kind, head_live_kinds, head_ttl_dot,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.deltas cimport delta_begin, delta_end, put_resets
from everwrite.keys.generic cimport op_delete
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, empty_slice
from everwrite.util.status cimport check

from everwrite.crdt.clock import covers, merge
from everwrite.replica.locking import Locked
from everwrite.replica.log.updated_keys import key_page
from everwrite.replica.space.shredding import drop_keys

__all__ = ["OTHER_STORES", "delete_if_old", "drop_old_keys", "has_old_writes", "purge_tombstones", "stored_names"]

OTHER_STORES = -1
LISTED_NAMES = 500      # before others get the lock


def stored_names(Store store not None, bytes start not None):
    """The next stored keys from `start` on, deleted and expired ones included; none at the end."""
    return key_page(store.keyspace, start, LISTED_NAMES)[0]


def has_old_writes(Store store not None, bytes key not None, dict cuts not None):
    """Whether a key holds an old write, even a hidden or expired one, or is deleted and has an old TTL."""
    cdef Keyspace keys = store.keyspace
    with Locked(keys):
        keys.errors.check_usable()
        return store._check(keys.load(SPACE_USER, bytes_slice(key))) > 0 and _head_is_old(keys, cuts)


cdef bint _precedes_cut(dict cuts, uint64_t origin, uint64_t timestamp) except -1:
    return timestamp <= cuts.get(origin >> 16, cuts.get(OTHER_STORES, timestamp))


cdef bint _rows_are_old(dict cuts, const Row* rows, size_t count) except -1:
    cdef size_t i
    for i in range(count):
        if rows[i].counter > rows[i].floor and _precedes_cut(cuts, rows[i].origin, rows[i].counter):
            return True
    return False


cdef bint _string_is_old(dict cuts, const Head* head) except -1:
    cdef bint has_value = head.has_register and (head.hides_register or not head.tombstone)
    if has_value and _precedes_cut(cuts, head.dot.origin, head.dot.timestamp):
        return True
    return _rows_are_old(cuts, head.rows, head.size)


cdef bint _element_is_old(dict cuts, const Element* element) except -1:
    cdef size_t i
    for i in range(element.size):
        if _precedes_cut(cuts, element.dots[i].dot.origin, element.dots[i].dot.timestamp):
            return True
    return _rows_are_old(cuts, element.rows, element.row_count)


cdef bint _head_is_old(Keyspace keys, dict cuts) except -1:
    cdef int kind
    if _string_is_old(cuts, &keys.head):
        return True
    if head_deadline(&keys.head) and not head_kind(&keys.head):
        if _precedes_cut(cuts, head_ttl_dot(&keys.head).origin, head_ttl_dot(&keys.head).timestamp):
            return True
    for kind in range(KIND_LAST + 1):
        if head_count(&keys.head, kind) and _elements_are_old(keys, kind, cuts):
            return True
    return False


cdef bint _elements_are_old(Keyspace keys, int kind, dict cuts) except -1:
    cdef Walk walk
    cdef Slice name
    try:
        check(keys.walk_elements(kind, &walk))
        walk.now_ms = live_elements_view(kind)
        while check(walk_next(&walk, keys.lsm, &name)):
            check(walk_element(&walk, keys.lsm, &keys.their_element))
            is_content = not TRAITS[kind].hidden or name.data[0] < ARCHIVED_RUN or name.data[TAG_AT] < EMPTY_TAG
            if is_content and _element_is_old(cuts, &keys.their_element):
                return True
        return False
    finally:
        walk_free(&walk, keys.lsm)


def delete_if_old(Store store not None, bytes key not None, dict cuts not None):
    """Delete a whole key and its TTLs if it `has_old_writes`. Returns whether that removed a visible key.

    The caller holds the store's lock, and commits.
    """
    cdef Keyspace keys = store.keyspace
    cdef Slice name = bytes_slice(key)
    if not has_old_writes(store, key, cuts):
        return False
    existed = store._check(op_delete(keys, name)) > 0
    store._check(keys.begin(name))
    # A delete keeps TTLs for concurrent updates, and these would keep the name until they pass.
    if head_deadline(&keys.head) or head_live_kinds(&keys.head):
        store._check(delta_begin(keys) or put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice()))
        store._check(put_resets(keys) or delta_end(keys))
    return existed


def drop_old_keys(Store store not None, list names not None, dict cuts not None):
    """Drop, from this store alone, those of the keys that have only old writes. Returns their names."""
    cdef Keyspace keys = store.keyspace
    dropped = []
    with Locked(keys):
        keys.errors.check_usable()
        for name in names:
            if store._check(keys.load(SPACE_USER, bytes_slice(<bytes?>name))):
                context = head_context_dict(&keys.head)
                if all([_precedes_cut(cuts, origin, timestamp) for origin, timestamp in context.items()]):
                    dropped.append(name)
        drop_keys(store, dropped)
    if dropped:
        store.commit_log()
    return dropped


def purge_tombstones(Store store not None, list names not None, uint64_t until):
    """Drop those of the keys that were deleted by the timestamp `until`, if the horizon covers them.

    Unlike a compaction, this also drops the counter floors of former members. Returns the vector that the horizon has
    yet to cover, and the keys that were written later.
    """
    cdef Keyspace keys = store.keyspace
    needed, settled, newer = {}, [], []
    with Locked(keys):
        keys.errors.check_usable()
        for name in names:
            if not store._check(keys.load(SPACE_USER, bytes_slice(<bytes?>name))):
                continue
            context = head_context_dict(&keys.head)
            is_alive = head_kind(&keys.head) or head_live_kinds(&keys.head) or head_deadline(&keys.head)
            if is_alive or head_hides_writes(&keys.head) or max(context.values(), default=0) > until:
                newer.append(name)
            elif covers(vector_dict(keys.background()), context):
                settled.append(name)
            else:
                needed = merge(needed, context)
        drop_keys(store, settled)
    if settled:
        store.commit_log()
    return needed, newer
