"""Many operations under one acquisition of the lock, with the memory of later ones fetched while earlier ones run.

Thread safety: as the store's. The lock is taken with the GIL held when it is free, and the GIL
kept for what memory can answer; for everything else it is let go. But for the calls of a batch,
nobody waits for the GIL while holding the lock: others would queue for both.
"""

from everwrite.replica.store cimport Store


# As the methods of `StoreMapping`.
cdef object get_many(Store store, keys)
cdef object put_many(Store store, pairs)
cdef object delete_many(Store store, keys)

cdef int run_batch(Store store, list keys, list values) except -1  # see write_batch.pxd
