"""Registers of buckets that keep siblings: values that were written concurrently, of which none is lost.

What is written replaces what its writer has seen, by a version vector: what the key's state included when it was read.
So a client that writes again and again leaves one value, however late it is, and nothing that it hasn't seen goes
(Preguica et al., *Dotted version vectors*, 2012: a vector and the write's own dot tell both apart).
"""

from libc.stdint cimport uint64_t

from typing import NamedTuple

from everwrite.bindings.access cimport borrowed, to_bytes
from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.clock cimport Vector, vector_free, vector_init, vector_load
from everwrite.crdt.state cimport row_live
from everwrite.keys.delete_wins cimport YIELDING_MANIFEST_VERSION
from everwrite.keys.keyspace cimport POLICY_CUSTOM, POLICY_DELETE_WINS, POLICY_LWW, POLICY_SIBLINGS, SetFlag
from everwrite.types.strings.siblings cimport op_sibling_write, op_siblings
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status

from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.errors import Behind, ConfigError
from everwrite.util.choices import parse_choice

POLICIES = {"lww": POLICY_LWW, "siblings": POLICY_SIBLINGS, "custom": POLICY_CUSTOM, "delete-wins": POLICY_DELETE_WINS}


class Sibling(NamedTuple):
    """One of the values of a key: who wrote it (an origin), and when (a timestamp)."""

    value: bytes
    origin: int
    timestamp: int


class Siblings(NamedTuple):
    """The values that are left of a key, oldest first, and the context (timestamp by origin) for a write that has seen
    them."""

    values: tuple[Sibling, ...]
    context: dict[int, int]


def set_policies(Store store not None, policies):
    """Set the conflict policies, which are names of `POLICIES`, by prefix.

    See `Database.set_policies`. Raises ConfigError for any other.
    """
    numbers = {}
    for prefix, policy in policies.items():
        try:
            numbers[to_bytes(prefix)] = POLICIES[parse_choice(policy, POLICIES)]
        except ValueError as error:
            raise ConfigError(f"bucket {prefix!r}: its policy {policy!r} {error}") from None
    buckets = Buckets(numbers)
    with nogil:
        store.lock()
    store.keyspace.policies = buckets
    if not store.keyspace.has_policies and store.keyspace.horizon.base.size == 0:
        opened = <uint64_t>max(store.keyspace.clock.now_ms() - 1, 0)
        store.keyspace.policies_since = max(store.keyspace.policies_since, opened << 16)
    store.keyspace.has_policies = True
    store.unlock()


def set_peers(Store store not None, *, bint other_regions, unsigned int region_count=0, bint finalized=True):
    """Tell the store whether other regions write its keys, and how many regions there are (0: unknown).

    `finalized`: all of them can read yielding writes. The store then keeps a manifest that release 0.6 refuses.
    """
    with nogil:
        store.lock()
    store.keyspace.has_other_regions = other_regions
    store.keyspace.region_count = region_count
    if other_regions and finalized:
        store.keyspace.lsm.format_version = max(store.keyspace.lsm.format_version, <int>YIELDING_MANIFEST_VERSION)
    store.unlock()


def siblings(Store store not None, bytes key not None):
    """The values of a key; see `Database.siblings`."""
    cdef size_t i
    cdef int count
    with nogil:
        store.lock()
        count = op_siblings(store.keyspace, borrowed(key))
    try:
        found = [] if count <= 0 else [
            Sibling(
                store.keyspace.element.dots[i].value.data[: store.keyspace.element.dots[i].value.size],
                store.keyspace.element.dots[i].dot.origin, store.keyspace.element.dots[i].dot.timestamp,
            )
            for i in range(store.keyspace.element.size)
        ]
        # Of these writes alone, not of all that the state includes: so another store that has them takes the context.
        context = {}
        for each in found:
            context[each.origin] = max(each.timestamp, context.get(each.origin, 0))
        for i in range(store.keyspace.head.size if found else 0):
            if row_live(&store.keyspace.head.rows[i]):
                origin = store.keyspace.head.rows[i].origin
                context[origin] = max(store.keyspace.head.rows[i].counter, context.get(origin, 0))
        if found and store.keyspace.head.has_register and not store.keyspace.head.tombstone:
            context[store.keyspace.head.dot.origin] = max(
                store.keyspace.head.dot.timestamp, context.get(store.keyspace.head.dot.origin, 0)
            )
    finally:
        store.unlock()
    store._check(count)
    return Siblings(tuple(found), context)


@repeats_postponed
def resolve(Store store not None, bytes key not None, bytes value not None, context):
    """Replace what a context has seen; see `Database.resolve`."""
    cdef Slice text = bytes_slice(value)
    cdef Slice old
    cdef bint found
    cdef Vector seen
    cdef int status
    vector_init(&seen)
    try:
        vector_load(&seen, context)
        with nogil:
            store.lock()
            status = op_sibling_write(store.keyspace, borrowed(key), text, SetFlag.SET_KEEPTTL, 0, &seen, &old, &found)
            store.unlock()
    finally:
        vector_free(&seen)
    if status == Status.ERR_GUARD:
        raise Behind(
            "this store lacks some of what the context names; nothing was changed: exchange changes first, or ask the "
            "store that gave the context"
        )
    store.committer.checked_commit(status)
