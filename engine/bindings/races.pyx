"""The races that a store's joins have found; see keys/claims.pxd."""

from everwrite.keys.claims cimport ClaimKind, Claims
from everwrite.keys.order_checks cimport RACE_REPLACED, Effect
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, buffer_slice, get_slice, get_u64, get_u8, put_slice, reader_left, reader_of

cdef dict RACE_KINDS = {
    ClaimKind.CLAIM_POP: "pop", ClaimKind.CLAIM_NX: "nx", ClaimKind.CLAIM_ABSENT: "nx",
    ClaimKind.CLAIM_PRESENT: "revive", ClaimKind.CLAIM_TAKE: "take", ClaimKind.CLAIM_UPDATE: "update",
    ClaimKind.CLAIM_ID: "id", ClaimKind.CLAIM_TAIL: "tail", ClaimKind.CLAIM_DELETED: "take",
    ClaimKind.CLAIM_TTL: "ttl", ClaimKind.CLAIM_HAS_TTL: "ttl", ClaimKind.CLAIM_TYPE: "type",
    Effect.EFFECT_ENTRY: "id", Effect.EFFECT_OVER_CAP: "cap", Effect.EFFECT_TAKEN: "take",
}


def watch_races(Store store not None, strict=()):
    """Have the store detect races from now on. Under the `strict` prefixes, the count of a removal is a claim."""
    cdef Claims claims = store.keyspace.claims
    if claims is not None and not (strict or claims.strict.size):
        return
    claims = claims or Claims()
    with nogil:
        store.lock()
    try:
        store.keyspace.claims, claims.strict.size = claims, 0
        for prefix in strict:
            store._check(put_slice(&claims.strict, bytes_slice(prefix)))
    finally:
        store.unlock()


def take_races(Store store not None):
    """The races since the last call: the first 256 bytes of the stored key, the kind, and the other origin."""
    cdef Claims claims = store.keyspace.claims
    cdef bytes data
    cdef Reader r
    if claims is None or claims.races.size == 0:
        return []
    with nogil:
        store.lock()
    try:
        data = slice_bytes(buffer_slice(&claims.races))
        claims.races.size = 0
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
