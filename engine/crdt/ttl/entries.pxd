"""The entries of a key's lifetime record: their bytes, the part of a change that writes them, and their join.

Entries merge as the elements of a set do: one stays unless the side that lacks it has seen its dot. They are read by
lifetimes.pxd. docs/internals/formats/state.md has the bytes.

Functions that return an int return a `Status`.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport Part
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport ROLE_SEALED_RUN, Head, LifetimeRecord, TtlEntry
from everwrite.util.coding cimport Buffer, Reader

cdef enum LifetimeAction:
    # The flags of a PART_LIFETIME.
    REPLACES_OWN_TTLS = 1   # its origin's entries that are no runs
    REPLACES_OWN_RUNS = 2
    REPLACES_OWN = 3
    DROPS_HIDDEN = 4        # its other parts only remove hidden writes
    MAY_COALESCE = 8        # it only removes runs, or only moves the dot of its origin's previous change's run
    LIFETIME_ACTIONS = 15

cdef enum:
    ENTRY_BYTES_MAX = 80
    RESTORED_SLOT = 0x4000  # of a copy from the archive
    ADOPTED_SLOT = 0x8000   # marks a claim of one store's writes, whose id is the slot's upper 48 bits
    DERIVED_ENTRIES = 3     # a record has room for so many behind its own; see lifetimes.pxd

# Masks of roles.
cdef enum:
    TTL_ROLES = 0x0F
    RUN_ROLES = 0xF0
    WRITTEN_ROLES = 0x70    # the runs of their own store's writes
    ALL_ROLES = 0xFF
    UNLESS_SEALED = 0x100


cdef inline bint is_sealed(const TtlEntry* entry) noexcept nogil:
    """Whether it covers many lifetimes. A change must name it to remove it, or it might reveal them all."""
    return entry.role >= ROLE_SEALED_RUN and entry.life.timestamp == 0


cdef inline TtlEntry ttl_entry(int role, Dot dot, Dot life) noexcept nogil:
    """With the values that need no bytes."""
    return TtlEntry(dot, life, 0, life.timestamp if 1 << role & RUN_ROLES else 0, 0, 0, role, 0, 0, False, False)


# `previous` is the dot of the entry before, or of the register or change. Reading sets `r.failed` if it is malformed.
cdef void get_ttl_entry(Reader* r, TtlEntry* entry, Dot previous) noexcept nogil
cdef uint8_t* store_ttl_entry(uint8_t* at, const TtlEntry* entry, Dot previous) noexcept nogil     # returns its end
cdef int lifetime_decode(Head* head, Reader* r) noexcept nogil       # after the register
cdef int lifetime_encode(const Head* head, Buffer* into) noexcept nogil

cdef int reserve_ttl_entry(LifetimeRecord* record) noexcept nogil
cdef int add_ttl_entry(LifetimeRecord* record, const TtlEntry* entry) noexcept nogil
cdef bint has_ttl_entry_of(const Head* head, uint64_t origin) noexcept nogil
# Mark the entries with these roles that `upto.origin` has written after `after`. `resolve_lifetime` drops them.
cdef void replace_ttl_entries(Head* head, int roles, Dot upto, uint64_t after=*) noexcept nogil
cdef int join_lifetime(Head* mine, const Head* theirs) noexcept nogil    # before the contexts are joined

# The start of a PART_LIFETIME that replaces all entries up to `stable`, if that is above 1. Its slice and dots follow.
cdef uint8_t* store_lifetime_start(uint8_t* at, int actions, Dot dot, uint64_t stable) noexcept nogil
# A whole part, which also names the entries of `held` that are marked, and adds those of `added`.
cdef int put_lifetime_part(
    Buffer* into, int actions, Dot dot, uint64_t stable, const LifetimeRecord* held, const LifetimeRecord* added
) noexcept nogil
cdef bint lifetime_part_fits(const Part* part, Dot dot) noexcept nogil
# It adds only the entries with these `roles`.
cdef int merge_lifetime_part(Head* head, const Part* part, Dot dot, int roles) noexcept nogil
