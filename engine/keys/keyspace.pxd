"""The in-memory state of a store: its tables, version vectors and digest, and the one key that is loaded.

The other modules of this package operate on it. Their `op_*` functions need the lock and no GIL, and return a negative
`Status` on error. Slices that they return are valid until the next operation or `unlock`. One operation is one change
with one dot, however many elements it names.

Thread safety: everything but `lock` and `write_log` needs the lock.
Invariants: the state is the join of all logged changes; `applied` is the prefix of each
origin's updates that the state includes; a change is logged before it can leave the store.
"""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.clock cimport HybridClock, Vector, vector_get
from everwrite.crdt.databases cimport REGION_TAG_MASK, database_of, reserved_range_of
from everwrite.crdt.digest cimport LEAF_BITS, DigestKey, sum_add, sum_subtract
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.partitions cimport LeafSet
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport KIND_LAST, MAX_KEY, SHOWN_BYTES, Element, Head, Sum
from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.changes.change_log cimport ChangeLog
from everwrite.keys.changes.key_changes cimport KeyChanges
from everwrite.keys.error_state cimport ErrorState
from everwrite.storage.lsm cimport Lsm, Pin
from everwrite.storage.undo cimport Undo
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice, buffer_slice, put_bytes, slice_of
from everwrite.util.status cimport Status, fault_key
from everwrite.util.threads cimport pthread_mutex_t, pthread_mutex_trylock, pthread_mutex_unlock


cdef enum SetFlag:
    SET_NX = 1
    SET_XX = 2
    SET_KEEPTTL = 4
    SET_WANT_OLD = 8     # fill *old; WRONG_TYPE when the key holds a set or map


cdef enum Policy:
    # What becomes of registers that are written concurrently, by the prefixes of keys.
    POLICY_LWW = 1         # the newest write shows, alone
    POLICY_SIBLINGS = 2    # all of them do
    POLICY_CUSTOM = 3      # so they do, and whoever reads them makes one value of them
    POLICY_DELETE_WINS = 4  # as POLICY_LWW, but a delete wins over concurrent updates of any type


cdef struct ExpiredTotals:
    # See expired_tally.pxd.
    int64_t keys[16]       # by database
    int64_t bytes          # of their names and string values
    int64_t elements


cdef struct ExpiredTally:
    ExpiredTotals totals
    # The totals cover the expiry index before this time and key.
    int64_t next_ms
    Buffer next_key
    double element_bytes   # the mean size of the sampled elements, weighted by the size of their collections
    double sampled


cdef struct Counts:
    # What a keyspace counts beside its entries.
    uint64_t local_changes
    uint64_t applied_changes
    uint64_t user_change_count
    uint64_t expired_keys
    uint64_t conflicts_lww
    uint64_t conflicts_type
    uint64_t conflicts_add_remove
    uint64_t timestamp                 # the newest of this store's own updates
    uint64_t changes_end
    ExpiredTotals expired


cdef struct HeadChange:
    # What `replace_head` has added to the digest and to the counts of live keys.
    Sum difference
    uint32_t leaf
    int live_change
    int reserved           # the index into `reserved_keys`, or -1


cdef struct Notes:
    # What joins have discarded; see conflicts.pyx.
    Buffer taken           # one after the other
    bint wanted            # whether anybody keeps them
    unsigned long long left_out
    Buffer losers          # of the change that is being joined; see `DataType.mark_losers`
    int losers_kind


cdef struct SizeState:
    # See sizes.pxd.
    bint wanted
    Buffer unmeasured      # see `mark_unmeasured`; empty unless the consumer has paused inside a key
    # Of the change that is being joined:
    int64_t growth
    bint cleared


cdef struct FoldQueue:
    # The bitmaps to fold once they are idle; see bit_writes.pxd.
    Buffer keys            # slices, oldest first
    uint32_t queued[1024]  # a direct-mapped cache of their hashes


cdef struct OrderState:
    # Buffers and counters of the indexes in order_index.pyx, ranks.pyx and pending_index.pyx.
    Buffer order_key
    double score_before        # of the element that is being joined
    int64_t deadline_before    # of the field TTL that is being joined
    bint earliest_removed      # the head's `field_deadline` is only a lower bound until the head is stored
    Buffer rank_entry
    Buffer span_start
    Buffer span_end
    Buffer span_middle
    Buffer place_found
    Buffer owner_before           # of the pending entry that is being joined
    bint listed_before            # whether the element that is being joined was alive
    bint ranks_off                # for a store that only collects what is left of another
    bint ranks_unlogged           # a large index was made since the last freeze: no log tells of it
    uint64_t rank_steps           # entries that were visited to find ranks and places, or to keep them
    uint64_t ranks_made


cdef class Keyspace:
    cdef Lsm lsm
    cdef ChangeLog log
    cdef KeyChanges changes
    cdef ErrorState errors
    cdef HybridClock clock
    cdef uint64_t own_origin
    cdef pthread_mutex_t* mutex         # recursive: what runs inside an atomic group takes it again
    cdef pthread_mutex_t own_mutex
    cdef Keyspace mutex_owner           # of a snapshot: the keyspace whose mutex it uses

    # ---- what the store holds ----

    cdef Vector applied
    cdef Horizon horizon                # what every member is known to hold: part of every key's context
    # By scope (b"": common), a horizon's vector and its `stability.holders`. Replaced as a whole, under the lock.
    cdef dict held_by
    cdef object fences                  # its `Fences` (replica/receiving/fences.pyx) while it has any, else None
    cdef Vector nothing
    cdef LeafSet unfilled               # leaves of which this store may lack anything: there, the horizon says nothing
    cdef KeyFilter unheld               # keys of which the same holds, also for `applied`; None: there are none
    # Whether some updates of `applied` were never wanted here: then a key's own context alone tells what it includes.
    cdef bint selective
    cdef LeafSet left                   # leaves that were purged at some time: totals of this origin may be forgotten
    cdef uint64_t marked_at         # where the log was when partitions were last marked
    cdef Sum* leaves                    # of the Merkle tree over users' keys; see digest.pxd
    cdef PlacementRule placement        # maps keys to leaves
    cdef bint displaced                 # some key may be displaced, so the tables' hash index is not in leaf order
    cdef int64_t next_deadline          # no expiry is due before this; 0: unknown
    # The part of that index in which lifetimes may end beside longer ones, up to a time; 0: there is none.
    cdef Buffer ending_from
    cdef int64_t ending_upto
    cdef int64_t first_deadline         # no entry of the index of expiries is before this; 0: unknown
    # Registers of the buckets with siblings are written as multi-value registers, and read as what both kinds hold, so
    # that a policy may change at any time. None: this store's user knows of no policies, and the kinds are apart.
    cdef Buckets policies
    cdef bint has_policies
    cdef uint32_t evicting_databases    # bit n: database n has an eviction policy
    cdef uint32_t volatile_databases    # ... which evicts only keys with a TTL
    cdef bint has_other_regions
    cdef uint32_t region_count          # of the cluster; 0: unknown
    cdef uint64_t opened_at             # no update from before the opening has a greater timestamp
    cdef uint64_t defeated_upto         # the newest change since then that was defeated on arrival
    cdef uint64_t policies_since        # the timestamp at which they were first set after opening
    cdef bint is_serial                 # consensus has ordered this command after all older writes, seen or not
    cdef public bint yields             # the command runs at its home, and loses against concurrent plain writes
    cdef uint32_t stream_id_tag         # ends the sequence part of generated stream IDs; 0: one region
    cdef bint defers_clears             # the store's user calls `op_free`; see freeing.pxd
    cdef bint writes_json_runs          # every replica can read them; see json_runs.pxd
    cdef bint writes_lifetimes          # every replica can read TTL entries; see crdt/ttl/lifetimes.pxd
    cdef size_t pack_bytes              # of the largest pack; 0: nothing is packed. See packing.pxd.
    cdef bint all_freed                 # it is known to have no work
    cdef Buffer increment_hints         # see increment_hints.pxd
    cdef int64_t field_time_ms          # see `field_time`; 0: not read yet

    # ---- ordered writes; see replica/log/ordered_writes.pyx ----
    cdef WriteRanges uncommitted
    cdef bint commits_unknown           # a node has used this store, and has not set `uncommitted` since it was opened
    cdef WriteRanges void_writes        # blanked on arrival
    cdef WriteRanges rolled_back        # void writes that are in the log, before the position `rolled_back_end`
    cdef uint64_t rolled_back_end
    cdef Buffer exported                # origin, timestamp and partition of the uncommitted writes in encoded states

    # ---- statistics ----

    cdef uint64_t live_keys             # like `leaves`, it follows single keys only through `replace_head`
    cdef uint64_t reserved_keys[16]     # of them: by database 1-15; [0]: records of EW.ONCE
    cdef uint64_t local_changes
    cdef uint64_t applied_changes
    cdef uint64_t duplicate_changes
    cdef uint64_t user_change_count
    cdef uint64_t expired_keys       # removed or replaced after their expiry time, by any store
    cdef uint64_t conflicts_lww
    cdef uint64_t conflicts_type
    cdef uint64_t conflicts_add_remove
    cdef uint64_t siblings_unseen     # writes to keys with many values that their writer hadn't seen

    # ---- the loaded key ----

    cdef Head head                      # of the key that `load` or `begin` named
    cdef Buffer key                     # its entry key: space byte + key
    cdef Pin pin
    cdef bint expired                # the key that `begin` named is past its deadline
    cdef bint absent                 # ... or holds nothing alive
    cdef Element element
    cdef Buffer pack                    # the head's, from the start of a merge
    cdef Slice name                     # of `element`, borrowed from the caller of `load_element`
    cdef Buffer element_key             # its entry key, unless it is packed
    cdef Pin element_pin

    # ---- the operation in progress ----

    cdef Buffer delta
    # Of a local update that writes a large register: the value, left where it is, and where in `delta` its length
    # stands, which is 0 there.
    cdef Slice large
    cdef size_t large_at
    cdef Head theirs
    cdef Element their_element
    cdef Buffer creation_key            # see `BoundedCounterType.has_ended`
    cdef Buffer encoded
    cdef Buffer expiry_key
    cdef Buffer encoded_old          # the value that SET ... GET replaced
    cdef Buffer stream_record
    cdef Buffer bitmap                  # a string with its bit writes, unless it is empty
    cdef Sum bitmap_state               # the `head_item` of the state that it shows
    cdef Buffer defeated                # dots: origins that this merge defeats, and up to which update
    cdef char text[SHOWN_BYTES]         # a counter as decimal text
    cdef Notes notes                    # of what joins have discarded
    cdef OrderState order
    cdef SizeState sizes
    cdef FoldQueue unfolded
    cdef ExpiredTally tally
    cdef bint atomic                   # a group is open
    cdef size_t coalesces_from          # an offset in the group; 0: off. See coalescing.pxd.
    cdef Undo undo
    cdef Buffer head_changes            # of the open group, oldest first
    cdef bint head_change_lost          # for want of memory, so that the group cannot be undone
    cdef Counts counts

    cdef inline void lock(self) noexcept nogil:
        """Take the lock. A caller that has the GIL releases it while it waits."""
        if pthread_mutex_trylock(self.mutex) != 0:
            self._wait_for_lock()

    cdef void _wait_for_lock(self) noexcept nogil

    cdef inline bint trylock(self) noexcept nogil:
        return pthread_mutex_trylock(self.mutex) == 0

    cdef inline void unlock(self) noexcept nogil:
        self.field_time_ms = 0
        pthread_mutex_unlock(self.mutex)

    cdef inline int64_t field_time(self) noexcept nogil:
        """The time by which fields expire. It stands still while the lock is held, so counts and scans agree."""
        if self.field_time_ms == 0:
            self.field_time_ms = self.clock.now_ms()
        return self.field_time_ms

    cdef inline size_t leaf_to_write(self, Slice entry_key, DigestKey place) noexcept nogil:
        """The leaf of a user's key whose head is being written."""
        cdef uint64_t position = self.placement.position(slice_of(entry_key.data + 1, entry_key.size - 1), place.first)
        if position != place.first:
            self.displaced = True
        return position >> (64 - LEAF_BITS)

    cdef inline void replace_head(self, Slice key, size_t leaf, Sum before, Sum after, int live_change) noexcept nogil:
        """Follow a write or removal of a user's head in the digest and the counts of live keys.

        `before` and `after` are its `head_item`. `live_change` is 1 if the key now exists, -1 if no longer, else 0.
        """
        cdef HeadChange change = HeadChange(after, leaf, live_change, reserved_range_of(key) if live_change else -1)
        sum_subtract(&change.difference, before)
        self.apply_head_change(&change)
        if self.atomic and put_bytes(&self.head_changes, &change, sizeof(change)) < 0:
            self.head_change_lost = True

    cdef inline void apply_head_change(self, const HeadChange* change) noexcept nogil:
        sum_add(&self.leaves[change.leaf], change.difference)
        self.live_keys += <uint64_t><int64_t>change.live_change
        if change.reserved >= 0:
            self.reserved_keys[change.reserved] += <uint64_t><int64_t>change.live_change

    # Write what was appended to the log file and, with `sync`, to the device.
    cdef int write_log(self, bint sync) noexcept nogil

    cdef inline uint64_t last_timestamp(self) noexcept nogil:
        return vector_get(&self.applied, self.own_origin)

    cdef int load(self, int space, Slice key) noexcept nogil  # 1 an entry exists, 0 not
    # Hints that an operation on a user's key follows soon; see Lsm.prefetch.
    cdef uint64_t prefetch(self, Slice key) noexcept nogil
    cdef void prefetch_entry(self, uint64_t key_hash) noexcept nogil
    cdef int load_element(self, int kind, Slice name) noexcept nogil  # into `element`; of the loaded key
    # The cursor of the loaded key's elements of a kind. OK, or an error; walk_free is due in either case.
    cdef int walk_elements(self, int kind, Walk* walk) noexcept nogil
    # The loaded key's context is that of its rows and the horizon: what collection dropped counts as seen. But not in
    # leaves that aren't filled: what isn't there may never have come.
    cdef const Vector* background(self) noexcept nogil  # what it has beside the rows
    cdef uint64_t key_context(self, uint64_t origin) noexcept nogil
    # Whether the loaded key's state includes this update. Unless this store is selective, the prefixes that are applied
    # count for every key.
    cdef bint includes(self, uint64_t origin, uint64_t timestamp) noexcept nogil
    cdef int begin(self, Slice key) noexcept nogil  # its Kind, expiry applied
    cdef int kind_of(self, Slice key, Head* head) noexcept nogil  # of any decoded head, field TTLs applied
    # As op_get, of a decoded head that hasn't expired. One with bit writes must be the loaded key's.
    cdef int show_string(self, const Head* head, Slice* value) noexcept nogil

    cdef inline Slice loaded_key(self) noexcept nogil:
        return slice_of(self.key.data + 1, self.key.size - 1)

    cdef inline const Vector* key_horizon(self) noexcept nogil:
        """The loaded key's horizon, also where that is not part of its context."""
        return self.horizon.of_entry(buffer_slice(&self.key)) if self.horizon.scope_count else &self.horizon.base

    cdef inline bint is_unheld(self, Slice entry_key) noexcept nogil:
        return self.unheld is not None and self.unheld.has_entry(entry_key)

    cdef inline bint keeps_siblings(self, Slice key) noexcept nogil:
        return self.has_policies and Policy.POLICY_SIBLINGS <= self.policies.level(key) <= Policy.POLICY_CUSTOM

    cdef inline bint delete_wins(self, Slice key) noexcept nogil:
        return (
            self.has_policies and self.policies.level(key) == Policy.POLICY_DELETE_WINS
            and not database_of(key) & REGION_TAG_MASK
        )

    cdef inline bint is_shared(self, Slice key) noexcept nogil:
        """Whether other regions may write the key, too. Its updates then record their bits and conditions."""
        return self.has_other_regions and not database_of(key) & REGION_TAG_MASK

    cdef inline bint yields_in(self, Slice key) noexcept nogil:
        """Whether a local write of the key yields. Where deletes win, that policy alone decides."""
        return self.yields and not self.is_serial and self.is_shared(key) and not self.delete_wins(key)

    cdef inline bint is_shared_in(self, uint32_t databases, Slice key) noexcept nogil:
        # The range 0 holds the records of EW.ONCE, and -1 is database 0.
        cdef int number = reserved_range_of(key) if databases else 0
        return number != 0 and databases >> max(number, 0) & 1 and self.is_shared(key)

    cdef inline bint evictions_win(self, Slice key) noexcept nogil:
        """Whether another region may evict the key with a winning delete; see `put_eviction`."""
        return self.is_shared_in(self.evicting_databases & ~self.volatile_databases, key)

    cdef inline int begin_as(self, Slice key, int kind) noexcept nogil:
        """As `begin`, but ERR_WRONG_TYPE when the key holds something else than a `kind`."""
        cdef int held = self.begin(key)
        return held if held <= 0 or held == kind else fault_key(Status.ERR_WRONG_TYPE, key)

    cdef inline int load_as(self, Slice key, int kind, Slice name) noexcept nogil:
        """Load an element of a key: 1, or 0 when it isn't there; ERR_WRONG_TYPE as `begin_as`."""
        cdef int status = self.begin_as(key, kind)
        if status <= 0:
            return status
        return self.load_element(kind, name) if name.size <= <size_t>MAX_KEY else 0
