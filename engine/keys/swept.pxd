"""Lets the merge of a full state take its elements from a shadow keyspace, which has joined them ahead in steps.

The shadow's map is a view of the store. Its memtable must hold all that the join changes of the key's entries as the
store has them now, and its loaded head must be the key's. replica/receiving/large_join.pyx provides that.

Thread safety: an offer holds for the calling thread, which needs the store's lock.
"""

from everwrite.keys.keyspace cimport Keyspace


# For the next merge of a full state. A shadow that is offered to itself only skips the sweep.
cdef void offer_sweep(Keyspace shadow) noexcept nogil
cdef bint is_sweep_offered() noexcept nogil
cdef bint withdraw_sweep() noexcept nogil                   # returns whether no merge has taken it
cdef int adopt_sweep(Keyspace keys) noexcept nogil          # 1, 0 if there is no offer, or an error
