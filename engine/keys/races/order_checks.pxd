"""Finds sequences of commands whose merge fits no order, although each pair of commands does.

A command that has missed another region's older write can usually count as the earlier one. It cannot if this store
has also written the key in between: the other region's next command may have to precede that write. So a command
*depends* on the effects that would change its result, as of this store's previous write to the key, and a change with
such an effect that is older still is a race. In a transaction the time is the command's own.

A change that removes only part of this store's updates counts as older than the rest. Dependencies are stored as
assumptions (assumptions.pxd). All functions need `keys.assumptions`. Thread safety: needs the lock.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change, Part
from everwrite.crdt.state cimport TtlWrite
from everwrite.keys.keyspace cimport Keyspace

cdef enum Effect:
    # Of a key. The numbers continue AssumptionKind.
    EFFECT_ADD = 14             # any write or increment
    EFFECT_REMOVE = 15          # of an element, or of the whole value
    EFFECT_CLEAR = 16           # DEL or SET
    EFFECT_HEAD = 17            # a push to that end of a list
    EFFECT_TAIL = 18
    EFFECT_INSERT = 19
    EFFECT_RESCORE = 20         # a new score for a member that had one
    EFFECT_TTL = 21
    EFFECT_PERSIST = 22
    EFFECT_ENTRY = 23           # a new entry of a stream
    EFFECT_GROUP = 24           # a consumer group changes, or one of its consumers or pending entries is removed
    EFFECT_IN_RANGE = 25        # a score from LIMIT_LOW to LIMIT_HIGH, or an increment
    EFFECT_OVER_CAP = 26        # any change that leaves more than LIMIT_SIZE elements
    EFFECT_SURVIVOR = 27        # an increment of an element that this store has overwritten since
    EFFECT_OUTSIDE = 28         # an addition that is no part of a replacement
    EFFECT_ON_SOURCE = 29       # any change. It is no race, but makes the key LINK_TARGET depend on EFFECT_ON_TARGET
    EFFECT_ON_TARGET = 30
    EFFECT_TAKEN = 31           # a removal from a value that a transaction has read and deleted
    EFFECT_RENEWAL = 32         # a change of the TTL, or a removal, other than by DEL or SET
    EFFECT_BOUNDED_TTL = 33     # one with a condition
    # Of an element, or of the items with one value.
    EFFECT_ELEMENT_ADD = 34
    EFFECT_ELEMENT_RESET = 35   # it is removed, or overwritten unconditionally
    EFFECT_ELEMENT_INCREMENT = 36
    EFFECT_ELEMENT_SPLIT = 37   # a reset that this store's increments survive, whenever it was made
    EFFECT_ELEMENT_MOVE = 38    # it is added to a set right after its removal from one
    # In place of times, the operands of the above.
    LIMIT_LOW = 39
    LIMIT_HIGH = 40
    LIMIT_SIZE = 41
    LINK_TARGET = 42
    REMOVED_MEMBER = 43         # of an origin: the member that its last change of a set has removed
    OVERLAPPED_AT = 44          # a replacement by this store that has missed a change
    DEFEATED_AT = 45            # a winning delete that has removed a change
    EXPIRED_AT = 46             # a write of this store that has found the key expired
    EMPTIED_AT = 47             # one that has found it empty, but with a TTL
    REPAIRED_AFTER = 48         # this store's last update before its repairs of the TTL
    ANY_EFFECT = 49             # the newest dependency on the key or its elements

cdef enum:
    # Reported only: a replacement has arrived, so the EFFECT_OUTSIDE races of its origin on that key were none.
    RACE_REPLACED = 50


cdef inline uint64_t effect_bit(int effect) noexcept nogil:
    return <uint64_t>1 << effect


cdef inline uint64_t current_time(Keyspace keys) noexcept nogil:
    """As a timestamp. The clock does not tick for a command that writes nothing."""
    return max(keys.clock.last, <uint64_t>keys.clock.now_ms() << 16)


# Record that a command depends on a mask of `effects` as of `timestamp`. `cell` is `key` or one of its elements.
cdef void depend_on(Keyspace keys, uint64_t key, uint64_t cell, uint64_t effects, uint64_t timestamp) noexcept nogil
# After another store's delta has been joined into the loaded key, which had the TTL `before`, and perhaps content.
cdef void check_order(Keyspace keys, const Change* change, TtlWrite before, bint was_live) noexcept nogil
# Before this store repairs the loaded key's TTL. Needs no `keys.assumptions`.
cdef void note_ttl_repair(Keyspace keys) noexcept nogil
# Before another store's part is joined into the loaded element.
cdef void check_element_order(Keyspace keys, const Change* change, const Part* part) noexcept nogil
