"""The races that a store's joins have found; see keys/claims.pxd."""

from everwrite.keys.claims cimport ClaimKind, Claims
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, buffer_slice, get_slice, get_u8, get_u64, reader_left, reader_of

cdef dict RACE_KINDS = {
    ClaimKind.CLAIM_POP: "pop", ClaimKind.CLAIM_NX: "nx", ClaimKind.CLAIM_ABSENT: "nx",
    ClaimKind.CLAIM_PRESENT: "revive", ClaimKind.CLAIM_TAKE: "take", ClaimKind.CLAIM_UPDATE: "update",
    ClaimKind.CLAIM_ID: "id", ClaimKind.CLAIM_TAIL: "tail",
}


def watch_races(Store store not None):
    """Have the store detect races from now on. Calling it again changes nothing."""
    cdef Claims claims
    if store.keyspace.claims is None:
        claims = Claims()
        with nogil:
            store.lock()
        store.keyspace.claims = claims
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
    r, found = reader_of(bytes_slice(data)), []
    while reader_left(&r):
        key = slice_bytes(get_slice(&r))
        kind = RACE_KINDS[get_u8(&r)]
        found.append((key, kind, get_u64(&r)))
    return found
