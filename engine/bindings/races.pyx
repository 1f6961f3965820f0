"""The races that a store's joins have found; see keys/races/assumptions.pxd."""

from everwrite.keys.races.assumptions cimport AssumptionKind, Assumptions
from everwrite.keys.races.order_checks cimport RACE_REPLACED, Effect
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, buffer_slice, get_slice, get_u64, get_u8, put_slice, reader_left, reader_of

cdef dict RACE_KINDS = {
    AssumptionKind.ASSUMED_POP: "pop", AssumptionKind.ASSUMED_NX: "nx", AssumptionKind.ASSUMED_ABSENT: "nx",
    AssumptionKind.ASSUMED_PRESENT: "revive", AssumptionKind.ASSUMED_TAKE: "take",
    AssumptionKind.ASSUMED_UPDATE: "update", AssumptionKind.ASSUMED_ID: "id",
    AssumptionKind.ASSUMED_TAIL: "tail", AssumptionKind.ASSUMED_DELETED: "take",
    AssumptionKind.ASSUMED_TTL: "ttl", AssumptionKind.ASSUMED_HAS_TTL: "ttl", AssumptionKind.ASSUMED_TYPE: "type",
    Effect.EFFECT_ENTRY: "id", Effect.EFFECT_OVER_CAP: "cap", Effect.EFFECT_TAKEN: "take",
}


def watch_races(Store store not None, strict=()):
    """Have the store detect races from now on. Under the `strict` prefixes, the count of a removal is an assumption."""
    cdef Assumptions assumptions = store.keyspace.assumptions
    if assumptions is not None and not (strict or assumptions.strict.size):
        return
    assumptions = assumptions or Assumptions()
    with nogil:
        store.lock()
    try:
        store.keyspace.assumptions, assumptions.strict.size = assumptions, 0
        for prefix in strict:
            store._check(put_slice(&assumptions.strict, bytes_slice(prefix)))
    finally:
        store.unlock()


def take_races(Store store not None):
    """The races since the last call: the first 256 bytes of the stored key, the kind, and the other origin."""
    cdef Assumptions assumptions = store.keyspace.assumptions
    cdef bytes data
    cdef Reader r
    if assumptions is None or assumptions.races.size == 0:
        return []
    with nogil:
        store.lock()
    try:
        data = slice_bytes(buffer_slice(&assumptions.races))
        assumptions.races.size = 0
    finally:
        store.unlock()
    r, found, outside = reader_of(bytes_slice(data)), [], set()
    while reader_left(&r):
        key = slice_bytes(get_slice(&r))
        kind = get_u8(&r)
        origin = get_u64(&r)
        if kind == Effect.EFFECT_OUTSIDE:
            outside.add((key, "order", origin))
        elif kind == RACE_REPLACED:
            outside.discard((key, "order", origin))
        elif kind:
            found.append((key, RACE_KINDS.get(kind, "order"), origin))
        elif found and found[len(found) - 1] == (key, "ttl", origin):
            found.pop()     # kind 0: the other store has set the TTL that it had just removed
    return found + sorted(outside)
