"""What a store holds in some leaves of its Merkle tree: the items and the keys, for `reconcile`.

A few leaves of many keys are read by the hash index of the table files, whose order is the leaves': that costs those
leaves' share of the files, and a look at each key in memory tables. Else one scan of all keys in order costs less.
Displaced keys (see placement.pxd) are not where that index has their leaf, so a store with any is scanned in order.

What a digest leaves out can be made to count, see `scan_portions`: docs/internals/protocols/reconcile.md, *Thorough*.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free, qsort

from everwrite.crdt.digest cimport (
    LEAF_BITS,
    LEAVES,
    DigestKey,
    context_item,
    digest_key,
    digest_key_from,
    element_item,
    head_item,
    leaves_bytes,
    leaves_new,
    no_sum,
    sum_add,
)
from everwrite.crdt.element_cursor cimport aim_at_elements, walk_element
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport (
    SPACE_USER, Element, Head, Sum, element_free, element_init, head_decode, head_free, head_init, head_is_cleared,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport Lsm, LsmIterator, Pin, pin_init, pin_release
from everwrite.storage.memtable cimport Memtable, entry_key, entry_removed, memtable_walk, slot_entry
from everwrite.storage.table_format cimport KEY_HASH_SEED, Table
from everwrite.storage.table_reader cimport HashCursor, hash_cursor_free, hash_cursor_init, hash_cursor_next
from everwrite.storage.versions cimport Version
from everwrite.storage.walk cimport Walk, walk_free, walk_next, walk_prepare
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_slice, load_u64, put_bytes, put_u8, put_u32, put_u64, reader_left,
    reader_of, slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.pins cimport counted_hold, counted_release
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status, check, fault_corrupt


cdef enum LeafScanTuning:
    SCANNED_AT_ONCE = 1000       # of a scan, before others get the lock
    STRAY_ENTRIES = 24           # of other leaves, which a search by hash reads in each table
    BY_HASH_COST = 24            # of an entry found by its hash, in entries of a scan in order
    LOOK_AHEAD = 8               # slots of a memory table
    FOUND_ITEM_BYTES = 24
    FOUND_BYTES = 32             # an item, and the index of its key


cdef int _by_hash(const void* left, const void* right) noexcept nogil:
    cdef uint64_t first = load_u64(<const uint8_t*>left), second = load_u64(<const uint8_t*>right)
    return (first > second) - (first < second)


cdef int _recount(Lsm lsm, Slice key, Head* head) noexcept nogil:
    """Replace the sum in a key's head by that of its elements."""
    cdef Walk walk
    cdef Element element
    cdef Slice name
    cdef int i, kind, status = Status.OK
    head.sum = no_sum()
    walk_prepare(&walk)
    element_init(&element)
    # Of all kinds that have entries: a bounded counter's cells are alive without being counted.
    for i in range(head.collection_count):
        kind = head.collections[i].kind
        if status < 0 or head_is_cleared(head, kind):
            continue
        status = aim_at_elements(&walk, lsm, key, head, kind)
        while status >= 0 and (status := walk_next(&walk, lsm, &name)) > 0:
            status = walk_element(&walk, lsm, &element)
            sum_add(&head.sum, element_item(&element, kind, name))
    element_free(&element)
    walk_free(&walk, lsm)
    return status


cdef class _Leaves:
    """Which leaves are wanted, and what was found of them: items and keys, or, when `sums` is there, these alone."""

    cdef PlacementRule placement
    cdef KeyFilter withheld
    cdef bytes bitmap
    cdef const uint8_t* bits
    cdef Buffer items
    cdef Buffer names
    cdef Buffer start            # where a scan in order goes on
    cdef Horizon horizon         # unless it is None, contexts count, as far as it doesn't cover them
    cdef Lsm elements            # unless it is None, the sums of collections are recounted from it
    cdef Sum* sums

    def __init__(self, PlacementRule placement not None, leaves, horizon, bint summed, KeyFilter withheld=None):
        self.placement, self.withheld = placement, withheld or None
        cdef bytearray wanted = bytearray(LEAVES // 8)
        cdef size_t leaf
        for leaf in leaves:
            if leaf >= LEAVES:
                raise IndexError(f"there is no leaf {leaf}")
            wanted[leaf >> 3] |= 1 << (leaf & 7)
        self.bitmap = bytes(wanted)
        self.bits = self.bitmap
        self.horizon = horizon
        if summed:
            self.sums = leaves_new()
        if put_u8(&self.start, SPACE_USER) != 0 or (summed and self.sums == NULL):
            raise MemoryError("out of memory for a scan")

    def __dealloc__(self):
        buffer_free(&self.items)
        buffer_free(&self.names)
        buffer_free(&self.start)
        free(self.sums)

    cdef uint64_t position(self, Slice stored, uint64_t key_hash) noexcept nogil:
        return self.placement.position(slice_of(stored.data + 1, stored.size - 1), key_hash)

    cdef bint has(self, Slice stored, uint64_t key_hash) noexcept nogil:
        cdef uint64_t leaf = self.position(stored, key_hash) >> (64 - LEAF_BITS)
        return (self.bits[leaf >> 3] >> (leaf & 7)) & 1 and (
            self.withheld is None or not self.withheld.has_entry(stored)
        )

    cdef int add_name(self, Slice stored) noexcept nogil:
        """Note a users' key by its entry's key."""
        if self.sums != NULL:
            return Status.OK
        if put_u32(&self.names, <unsigned int>(stored.size - 1)) < 0:
            return Status.ERR_MEMORY
        return Status.OK if put_bytes(&self.names, stored.data + 1, stored.size - 1) == 0 else Status.ERR_MEMORY

    cdef int add_item(self, Head* head, Slice stored, Slice value, DigestKey place) noexcept nogil:
        cdef uint64_t position = self.position(stored, place.first)
        cdef Sum item
        cdef int status
        if head_decode(head, value) < 0:
            return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
        if self.elements is not None:
            status = _recount(self.elements, slice_of(stored.data + 1, stored.size - 1), head)
            if status < 0:
                return status
        item = head_item(head, place)
        if self.horizon is not None:
            item = context_item(head, self.horizon.of_entry(stored), item, place)
        if self.sums != NULL:
            sum_add(&self.sums[position >> (64 - LEAF_BITS)], item)
            return Status.OK
        cdef uint64_t number = self.items.size // FOUND_BYTES
        if put_u64(&self.items, position) | put_u64(&self.items, item.low) | put_u64(&self.items, item.high):
            return Status.ERR_MEMORY
        return Status.ERR_MEMORY if put_u64(&self.items, number) else Status.OK

    cdef list take_names(self):
        cdef Reader r = reader_of(buffer_slice(&self.names))
        cdef Slice name
        found = []
        while reader_left(&r):
            name = slice_of(r.at + 4, r.at[0] | r.at[1] << 8 | r.at[2] << 16 | <size_t>r.at[3] << 24)
            found.append(name.data[: name.size])
            r.at = name.data + name.size
        self.names.size = 0
        return found

    cdef tuple in_hash_order(self, list keys):
        """The items and their keys."""
        cdef size_t at
        if keys:
            qsort(self.items.data, len(keys), FOUND_BYTES, _by_hash)
        items, ordered = [], []
        for at in range(0, self.items.size, FOUND_BYTES):
            items.append(self.items.data[at : at + FOUND_ITEM_BYTES])
            ordered.append(keys[load_u64(self.items.data + at + FOUND_ITEM_BYTES)])
        return b"".join(items), ordered


# ---- all keys in order ----

cdef int _scan_some(Keyspace keyspace, _Leaves found) noexcept nogil:
    """Add what lies in wanted leaves, and set `found.start` to where to go on: 1; 0: at the end."""
    cdef LsmIterator* it = keyspace.lsm.iterator()
    cdef Head head
    cdef Slice stored
    cdef uint64_t key_hash
    cdef size_t left = LeafScanTuning.SCANNED_AT_ONCE
    cdef int status
    if it == NULL:
        return Status.ERR_MEMORY
    head_init(&head)
    status = keyspace.lsm.seek(it, buffer_slice(&found.start))
    while status == 1:
        stored = keyspace.lsm.key(it)
        if stored.data[0] != SPACE_USER:
            status = 0
            break
        if left == 0:
            found.start.size = 0
            status = 1 if put_bytes(&found.start, stored.data, stored.size) == 0 else <int>Status.ERR_MEMORY
            break
        left -= 1
        key_hash = hash64(stored, KEY_HASH_SEED)
        if found.has(stored, key_hash):
            status = found.add_item(&head, stored, keyspace.lsm.value(it), digest_key_from(key_hash, stored))
            if status == Status.OK:
                status = found.add_name(stored)
            if status < 0:
                break
        status = keyspace.lsm.next(it)
    keyspace.lsm.iterator_free(it)
    head_free(&head)
    return status


cdef bint _scan_portion(Keyspace keyspace, _Leaves found) except -1:
    cdef int status
    with nogil:
        keyspace.lock()
        status = keyspace.errors.failed if keyspace.errors.failed else _scan_some(keyspace, found)
        keyspace.unlock()
    return check(status)


# ---- by hash ----

cdef int _walk_some(Memtable* t, uint64_t* place, _Leaves found) noexcept nogil:
    """Note the wanted keys of a part of a memory table, those removed from it, too: 1; 0: that was the last one."""
    cdef const uint64_t* slots
    cdef size_t count = 0
    cdef size_t i
    cdef Slice key
    cdef int left = memtable_walk(t, place, &slots, &count)
    for i in range(count):
        if i + LOOK_AHEAD < count and slots[i + LOOK_AHEAD]:
            prefetch_line(slot_entry(slots[i + LOOK_AHEAD]))
        if slots[i] == 0 or entry_removed(slot_entry(slots[i])):
            continue
        key = entry_key(slot_entry(slots[i]))
        if key.data[0] == SPACE_USER and found.has(key, hash64(key, KEY_HASH_SEED)) and found.add_name(key) < 0:
            return Status.ERR_MEMORY
    return left


cdef int _walk_leaf(Keyspace keyspace, Table* table, uint64_t leaf, _Leaves found) noexcept nogil:
    """Note the keys of one leaf in a table file."""
    cdef HashCursor c
    cdef int status
    hash_cursor_init(&c, table, leaf << (64 - LEAF_BITS), ((leaf + 1) << (64 - LEAF_BITS)) - 1)
    keyspace.lock()
    status = keyspace.errors.failed if keyspace.errors.failed else hash_cursor_next(&c, keyspace.lsm.cache)
    while status == 1:
        if (
            not c.removed and c.key.data[0] == SPACE_USER and found.has(c.key, c.key_hash)
            and found.add_name(c.key) < 0
        ):
            status = Status.ERR_MEMORY
            break
        status = hash_cursor_next(&c, keyspace.lsm.cache)
    hash_cursor_free(&c)
    keyspace.unlock()
    return status


# __dealloc__ needs the keyspace.
@cython.no_gc_clear
cdef class _Walk:
    """A walk that notes the keys in some leaves, some of them repeatedly, and some that were removed since."""

    cdef Keyspace keyspace
    cdef Memtable* active
    cdef Version* version

    def __init__(self, Keyspace keyspace):
        self.keyspace = keyspace
        with nogil:
            keyspace.lock()
            self.active = keyspace.lsm.active
            counted_hold(&self.active.counted)
            self.version = keyspace.lsm.versions.hold()
            keyspace.unlock()

    def __dealloc__(self):
        if self.version != NULL:
            self.keyspace.lsm.versions.release(self.version)
            counted_release(&self.active.counted)

    cdef bint memtable_portion(self, size_t index, uint64_t* place, _Leaves found) except -1:
        """Of the memory table `index`, 0 the active one; True when there is more of it."""
        cdef Memtable* t = self.version.frozen[index - 1] if index else self.active
        cdef int status
        with nogil:
            # Frozen meanwhile, it doesn't need the lock, but nor does it need much of it.
            self.keyspace.lock()
            status = _walk_some(t, place, found)
            self.keyspace.unlock()
        return check(status)

    cdef int leaf(self, uint64_t leaf, _Leaves found) except -1:
        """Of all tables, one leaf."""
        cdef int status = Status.OK
        cdef size_t i
        with nogil:
            for i in range(self.version.tables.count):
                if status == Status.OK:
                    status = _walk_leaf(self.keyspace, self.version.tables.tables[i], leaf, found)
        check(status)
        return 0


cdef int _look_up(Keyspace keyspace, bytes entry, _Leaves found) except -1:
    """Add a key's item: 1; 0: the key isn't there any more."""
    cdef Slice key = slice_of(<const uint8_t*>entry, len(entry))
    cdef Slice value
    cdef Head head
    cdef Pin pin
    cdef int status
    head_init(&head)
    pin_init(&pin)
    with nogil:
        keyspace.lock()
        status = keyspace.errors.failed if keyspace.errors.failed else keyspace.lsm.get(key, &pin, &value)
        if status == 1:
            status = found.add_item(&head, key, value, digest_key(key))
            status = 1 if status == Status.OK else status
        pin_release(&pin)
        keyspace.unlock()
    head_free(&head)
    return check(status)


def _name_portions(Keyspace keyspace, leaves, _Leaves found):
    """Find names by hash, portion by portion; returns them, those that are gone, too."""
    cdef uint64_t place
    cdef size_t i
    cdef _Walk walk = _Walk(keyspace)
    for i in range(walk.version.frozen_count + 1):
        place = 0
        while walk.memtable_portion(i, &place, found):
            yield
    for leaf in leaves:
        walk.leaf(leaf, found)
        yield
    return list(dict.fromkeys(found.take_names()))


def _few_portions(Keyspace keyspace, leaves, _Leaves found):
    """Scan by hash, portion by portion; returns the keys."""
    names = yield from _name_portions(keyspace, leaves, found)
    keys = []
    space = bytes([SPACE_USER])
    for at, name in enumerate(names):
        if _look_up(keyspace, space + name, found):
            keys.append(name)
        if at % LeafScanTuning.SCANNED_AT_ONCE == 0:
            yield
    return keys


cdef bint _are_few(Keyspace keyspace, size_t leaves) noexcept nogil:
    """Whether reading so many leaves by hash costs less than a scan of everything."""
    cdef Version* version = keyspace.lsm.versions.hold()
    cdef size_t entries = 0
    cdef size_t looked_at = 0
    cdef size_t i
    for i in range(version.tables.count):
        entries += version.tables.tables[i].entries
        looked_at += leaves * (version.tables.tables[i].entries // LEAVES + STRAY_ENTRIES)
    keyspace.lsm.versions.release(version)
    return looked_at * BY_HASH_COST < entries


def scan_portions(Store store not None, leaves, horizon=None, *, by_hash=None, placement=None, withheld=None):
    """What a store has in these leaves of its tree, a portion each time that this generator is resumed.

    `leaves` has their numbers. Returns (items, keys), both in order of the keys' hashes: `items` is bytes, as in
    range_sums.pyx, with the sum 0 for a key of which nothing is alive; `keys` is a list of bytes. What others write
    meanwhile may be in or not. `by_hash`: whether to go by the tables' hash index or through all keys; None: as costs
    less. Where there is a `horizon` (a `Horizon`), what a key's context has above it counts, too: so
    an item may be other than 0 although nothing is alive, and differs by updates that left nothing behind.
    Leaves and hashes are those of `placement`; None: the store's own rule. The `withheld` keys are left out.
    """
    wanted = sorted(set(leaves))
    cdef _Leaves found = _Leaves(placement or store.keyspace.placement, wanted, horizon, False, withheld)
    if not wanted:
        return b"", []
    if found.placement.bits and (store.keyspace.displaced or found.placement != store.keyspace.placement):
        by_hash = False
    elif by_hash is None:
        by_hash = _are_few(store.keyspace, len(wanted))
    if by_hash:
        keys = yield from _few_portions(store.keyspace, wanted, found)
    else:
        while _scan_portion(store.keyspace, found):
            yield
        keys = found.take_names()
    return found.in_hash_order(keys)


def sum_portions(Store store not None, leaves, horizon, PlacementRule placement=None, KeyFilter withheld=None):
    """The sums of the items of `scan_portions` in these leaves, portion by portion; as in `Store.digest_leaves`."""
    cdef _Leaves found = _Leaves(placement or store.keyspace.placement, leaves, horizon, True, withheld)
    while _scan_portion(store.keyspace, found):
        yield
    return leaves_bytes(found.sums)


def rebuild(Store store not None):
    """The leaves of `store` from a scan of all heads and elements: what `Store.digest_leaves` must equal.

    Others may use the store meanwhile, but what they write may count or not. Raises StorageError.
    """
    cdef _Leaves found = _Leaves(store.keyspace.placement, range(LEAVES), None, True)
    found.elements = store.keyspace.lsm
    while _scan_portion(store.keyspace, found):
        pass
    return leaves_bytes(found.sums)


def keys_in_leaves(Keyspace keyspace not None, leaves):
    """The keys in these leaves, deleted ones too, as a list of bytes; some may be gone, or come, meanwhile."""
    wanted = sorted(set(leaves))
    return finished(_name_portions(keyspace, wanted, _Leaves(keyspace.placement, wanted, None, False)))


def finished(portions):
    """What a generator returns when it is resumed to the end."""
    while True:
        try:
            next(portions)
        except StopIteration as end:
            return end.value
