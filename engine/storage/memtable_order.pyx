"""The order of a memory table: make a B+ tree of its sorted keys, or insert them into it, and walk it."""

from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memmove

from everwrite.storage.key_sort cimport Sortable, sort_entries
from everwrite.storage.memtable cimport FANOUT, Entry, Inner, Leaf, Memtable, MemtableCursor, entry_key
from everwrite.storage.overflow cimport memtable_release, overflow_take
from everwrite.util.coding cimport Slice, slice_compare
from everwrite.util.key_order cimport common_prefix, key_head
from everwrite.util.pins cimport ew_load, ew_store
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status
from everwrite.util.threads cimport pthread_mutex_lock, pthread_mutex_unlock


cdef enum:
    HEIGHT_LIMIT = 16                  # a tree of half-full nodes this high would hold 32^16 keys
    LEAF_FILL = FANOUT - 1             # of leaves that are made of sorted keys
    AHEAD = 16                         # entries that a cursor asks the processor for before it gets there


cdef struct Step:
    Inner* node
    uint32_t child


cdef struct Path:
    # How a leaf was reached, and the first key that is beyond it (NULL: none is).
    Step steps[HEIGHT_LIMIT]
    Leaf* leaf
    Entry* bound


# ---- nodes: a leaf's entries and an inner node's separators are searched and kept alike ----

cdef uint32_t _rank(
    Slice key, uint32_t count, uint32_t skip, const uint64_t* heads, Entry** entries, bint after_equal
) noexcept nogil:
    """How many of the keys are smaller than `key`, or, with `after_equal`, not greater."""
    cdef uint32_t low = 0
    cdef uint32_t high = count
    cdef uint32_t middle
    cdef uint64_t head
    cdef int c
    cdef Slice first
    if count == 0:
        return 0
    if skip > 0:
        first = entry_key(entries[0])
        first.size = skip
        c = slice_compare(Slice(key.data, key.size if key.size < skip else skip), first)
        if c != 0:
            return 0 if c < 0 else count
    head = key_head(key, skip)
    while low < high:
        middle = (low + high) >> 1
        if heads[middle] < head:
            low = middle + 1
        elif heads[middle] > head:
            high = middle
        else:
            c = slice_compare(entry_key(entries[middle]), key)
            if c < 0 or (c == 0 and after_equal):
                low = middle + 1
            else:
                high = middle
    return low


cdef void _renew_heads(
    uint32_t count, uint32_t* skip, uint64_t* heads, Entry** entries, uint32_t common
) noexcept nogil:
    cdef uint32_t i
    skip[0] = common
    for i in range(count):
        heads[i] = key_head(entry_key(entries[i]), common)


cdef void _tighten(uint32_t count, uint32_t* skip, uint64_t* heads, Entry** entries) noexcept nogil:
    """After a split: the keys left may share more than all of them did."""
    cdef uint32_t common
    if count == 0:
        skip[0] = 0
        return
    common = <uint32_t>common_prefix(entry_key(entries[0]), entry_key(entries[count - 1]), <size_t>-1)
    if common != skip[0]:
        _renew_heads(count, skip, heads, entries, common)


cdef void _insert_key(
    Entry* entry, uint32_t position, uint32_t* count, uint32_t* skip, uint64_t* heads, Entry** entries
) noexcept nogil:
    cdef Slice key = entry_key(entry)
    cdef uint32_t common
    if count[0] == 0:
        skip[0] = <uint32_t>key.size
    else:
        common = <uint32_t>common_prefix(key, entry_key(entries[0]), skip[0])
        if common < skip[0]:
            _renew_heads(count[0], skip, heads, entries, common)
    memmove(&heads[position + 1], &heads[position], (count[0] - position) * sizeof(uint64_t))
    memmove(&entries[position + 1], &entries[position], (count[0] - position) * sizeof(void*))
    heads[position] = key_head(key, skip[0])
    entries[position] = entry
    count[0] += 1


# ---- the tree ----

cdef void* _node_new(Memtable* t, size_t size) noexcept nogil:
    cdef void* node = overflow_take(t, size)
    return calloc(1, size) if node == NULL else node


cdef Leaf* _leaf_new(Memtable* t) noexcept nogil:
    cdef Leaf* leaf = <Leaf*>_node_new(t, sizeof(Leaf))
    if leaf != NULL:
        t.memory += sizeof(Leaf)
    return leaf


cdef void _descend(Memtable* t, Slice key, Path* path) noexcept nogil:
    cdef void* node = t.root
    cdef Inner* inner
    cdef uint32_t level
    cdef uint32_t child
    path.bound = NULL
    for level in range(t.height):
        inner = <Inner*>node
        child = _rank(key, inner.count, inner.skip, inner.heads, inner.separators, True)
        if child < inner.count:
            path.bound = inner.separators[child]
        path.steps[level].node = inner
        path.steps[level].child = child
        node = inner.children[child]
    path.leaf = <Leaf*>node


cdef void _insert_child(Inner* inner, uint32_t position, Entry* separator, void* child) noexcept nogil:
    memmove(&inner.children[position + 2], &inner.children[position + 1], (inner.count - position) * sizeof(void*))
    inner.children[position + 1] = child
    _insert_key(separator, position, &inner.count, &inner.skip, inner.heads, inner.separators)


cdef void _split_inner(Inner* left, Inner* right, Entry** separator) noexcept nogil:
    """Move the upper half to `right`; the key between the halves goes up."""
    cdef uint32_t middle = left.count // 2
    separator[0] = left.separators[middle]
    right.count = left.count - middle - 1
    right.skip = left.skip
    memcpy(right.heads, &left.heads[middle + 1], right.count * sizeof(uint64_t))
    memcpy(right.separators, &left.separators[middle + 1], right.count * sizeof(void*))
    memcpy(right.children, &left.children[middle + 1], (right.count + 1) * sizeof(void*))
    left.count = middle
    _tighten(left.count, &left.skip, left.heads, left.separators)
    _tighten(right.count, &right.skip, right.heads, right.separators)


cdef uint32_t _inner_needed(Memtable* t, const Path* path) noexcept nogil:
    """How many inner nodes a split of the path's leaf makes: one for each full level above it, and perhaps a root."""
    cdef uint32_t level = t.height
    while level > 0 and path.steps[level - 1].node.count == FANOUT:
        level -= 1
    return t.height - level + (1 if level == 0 else 0)


cdef int _split(Memtable* t, Path* path, bint at_end) noexcept nogil:
    """Split the path's full leaf. ERR_MEMORY: the tree is as it was, since all nodes are allocated first."""
    cdef Inner* fresh[HEIGHT_LIMIT + 1]
    cdef uint32_t needed = _inner_needed(t, path)
    cdef uint32_t made = 0
    cdef uint32_t level = t.height
    cdef Leaf* left = path.leaf
    cdef Leaf* right = _leaf_new(t)
    cdef Entry* separator
    cdef void* child = right
    cdef Inner* inner
    cdef uint32_t keep
    while right != NULL and made < needed:
        fresh[made] = <Inner*>_node_new(t, sizeof(Inner))
        if fresh[made] == NULL:
            break
        made += 1
    if right == NULL or made < needed or t.height >= HEIGHT_LIMIT:
        while made > 0:
            made -= 1
            memtable_release(t, fresh[made])
        if right != NULL:
            t.memory -= sizeof(Leaf)
            memtable_release(t, right)
        return Status.ERR_MEMORY
    t.memory += needed * sizeof(Inner)
    # Keys that arrive in ascending order leave full leaves behind them.
    keep = FANOUT - 1 if at_end else FANOUT // 2
    right.count = left.count - keep
    right.skip = left.skip
    memcpy(right.heads, &left.heads[keep], right.count * sizeof(uint64_t))
    memcpy(right.entries, &left.entries[keep], right.count * sizeof(void*))
    right.next = left.next
    right.previous = left
    if left.next != NULL:
        left.next.previous = right
    left.next = right
    left.count = keep
    _tighten(left.count, &left.skip, left.heads, left.entries)
    _tighten(right.count, &right.skip, right.heads, right.entries)
    separator = right.entries[0]
    made = 0
    while level > 0:
        level -= 1
        inner = path.steps[level].node
        if inner.count < FANOUT:
            _insert_child(inner, path.steps[level].child, separator, child)
            return Status.OK
        child = _split_around(inner, fresh[made], path.steps[level].child, &separator, child)
        made += 1
    inner = fresh[made]
    inner.children[0] = t.root
    _insert_child(inner, 0, separator, child)
    t.root = inner
    t.height += 1
    return Status.OK


cdef void* _split_around(Inner* left, Inner* right, uint32_t position, Entry** separator, void* child) noexcept nogil:
    """Split a full inner node and insert (separator, child) behind its child number `position`."""
    cdef Entry* below = separator[0]
    _split_inner(left, right, separator)
    if position <= left.count:
        _insert_child(left, position, below, child)
    else:
        _insert_child(right, position - left.count - 1, below, child)
    return right


cdef int _tree_insert(Memtable* t, Path* path, Entry* entry) noexcept nogil:
    """Insert a key that the tree doesn't hold. `path` leads to the last key's leaf (NULL: to none) and is updated."""
    cdef Slice key = entry_key(entry)
    cdef uint32_t position
    # Sorted keys mostly go where the last one went: no descent then. (Only a bound is checked: keys come ascending.)
    if path.leaf == NULL or (path.bound != NULL and slice_compare(key, entry_key(path.bound)) >= 0):
        _descend(t, key, path)
    position = _rank(key, path.leaf.count, path.leaf.skip, path.leaf.heads, path.leaf.entries, False)
    if path.leaf.count == FANOUT:
        if _split(t, path, position == FANOUT and path.leaf.next == NULL) < 0:
            return Status.ERR_MEMORY
        _descend(t, key, path)
        position = _rank(key, path.leaf.count, path.leaf.skip, path.leaf.heads, path.leaf.entries, False)
    _insert_key(entry, position, &path.leaf.count, &path.leaf.skip, path.leaf.heads, path.leaf.entries)
    return Status.OK


# ---- making the tree ----

cdef void _free_node(Memtable* t, void* node, uint32_t height) noexcept nogil:
    cdef Inner* inner = <Inner*>node
    cdef uint32_t i
    if height > 0:
        for i in range(inner.count + 1):
            _free_node(t, inner.children[i], height - 1)
    memtable_release(t, node)


cdef void _free_nodes(Memtable* t, void** nodes, size_t count, uint32_t height) noexcept nogil:
    cdef size_t i
    for i in range(count):
        _free_node(t, nodes[i], height)


cdef Leaf* _leaf_of(Memtable* t, const Sortable* items, uint32_t count, uint32_t skip) noexcept nogil:
    cdef Leaf* leaf = _leaf_new(t)
    cdef uint32_t i
    if leaf == NULL:
        return NULL
    leaf.count = count
    leaf.skip = skip
    for i in range(count):
        leaf.heads[i] = items[i].head
        leaf.entries[i] = items[i].entry
    if (items[0].head ^ items[count - 1].head) >> 32 == 0:
        # Most of what the heads tell all keys share. Others would need a look at each entry.
        for i in range(count):
            prefetch_line(leaf.entries[i])
        _tighten(leaf.count, &leaf.skip, leaf.heads, leaf.entries)
    return leaf


cdef size_t _build_leaves(
    Memtable* t, const Sortable* items, size_t count, size_t skip, void** nodes, Entry** firsts
) noexcept nogil:
    """Make leaves of all items: how many it could make."""
    cdef Leaf* before = NULL
    cdef Leaf* leaf
    cdef size_t made = 0
    cdef size_t at = 0
    while at < count:
        leaf = _leaf_of(t, items + at, <uint32_t>min(count - at, <size_t>LEAF_FILL), <uint32_t>skip)
        if leaf == NULL:
            break
        leaf.previous = before
        if before != NULL:
            before.next = leaf
        before = leaf
        nodes[made] = leaf
        firsts[made] = items[at].entry
        made += 1
        at += LEAF_FILL
    return made


cdef size_t _build_level(Memtable* t, size_t count, void** nodes, Entry** firsts, uint32_t height) noexcept nogil:
    """Put inner nodes above `count` nodes, in their place in the arrays: how many. 0: out of memory, all are freed."""
    cdef Inner* inner
    cdef size_t made = 0
    cdef size_t at = 0
    cdef size_t taken
    while at < count:
        inner = <Inner*>_node_new(t, sizeof(Inner))
        if inner == NULL:
            _free_nodes(t, nodes, made, height + 1)
            _free_nodes(t, nodes + at, count - at, height)
            return 0
        t.memory += sizeof(Inner)
        taken = min(count - at, <size_t>FANOUT + 1)
        inner.count = <uint32_t>taken - 1
        memcpy(inner.children, nodes + at, taken * sizeof(void*))
        memcpy(inner.separators, firsts + at + 1, inner.count * sizeof(void*))
        if inner.count:
            _renew_heads(
                inner.count, &inner.skip, inner.heads, inner.separators,
                <uint32_t>common_prefix(
                    entry_key(inner.separators[0]), entry_key(inner.separators[inner.count - 1]), <size_t>-1
                ),
            )
        nodes[made] = inner
        firsts[made] = firsts[at]
        made += 1
        at += taken
    return made


cdef int _build(Memtable* t, const Sortable* items, size_t count, size_t skip) noexcept nogil:
    """Make the tree of a table that has none, from the bottom up. ERR_MEMORY: it still has none."""
    cdef size_t leaves = (count - 1) // LEAF_FILL + 1
    cdef size_t memory = t.memory
    cdef size_t made = 0
    cdef uint32_t height = 0
    cdef void** nodes = <void**>malloc(leaves * sizeof(void*))
    cdef Entry** firsts = <Entry**>malloc(leaves * sizeof(void*))
    if nodes != NULL and firsts != NULL:
        made = _build_leaves(t, items, count, skip, nodes, firsts)
        if made < leaves:
            _free_nodes(t, nodes, made, 0)
            made = 0
        while made > 1:
            made = _build_level(t, made, nodes, firsts, height)
            height += 1
    if made == 1:
        t.root = nodes[0]
        t.height = height
    else:
        t.memory = memory
    free(nodes)
    free(firsts)
    return Status.OK if made == 1 else Status.ERR_MEMORY


cdef int _insert_sorted(Memtable* t, const Sortable* items, size_t count) noexcept nogil:
    """Insert pending keys into the tree. ERR_MEMORY: those that didn't get in stay pending."""
    cdef Path path
    cdef size_t i
    cdef size_t left
    path.leaf = NULL
    for i in range(count):
        if i + AHEAD < count:
            prefetch_line(items[i + AHEAD].entry)
            prefetch_line(<const char*>items[i + AHEAD].entry + sizeof(Entry) + 16)
        if _tree_insert(t, &path, items[i].entry) < 0:
            for left in range(count - i):
                t.pending[left] = items[i + left].entry
            t.pending_count = count - i
            return Status.ERR_MEMORY
    return Status.OK


cdef int _merge_pending(Memtable* t) noexcept nogil:
    cdef size_t count = t.pending_count
    cdef Sortable one
    cdef Sortable* items = &one
    cdef size_t skip = 0
    cdef int status
    one.entry = t.pending[0]
    if count > 1 or t.root == NULL:
        items = sort_entries(t.pending, count, t.seed, &skip)
        if items == NULL:
            return Status.ERR_MEMORY
    status = _build(t, items, count, skip) if t.root == NULL else _insert_sorted(t, items, count)
    if items != &one:
        free(items)
    t.tree_version += 1
    if status == Status.OK:
        ew_store(&t.pending_count, 0)
    return status


cdef int order_update(Memtable* t) noexcept nogil:
    cdef int status = Status.OK
    if ew_load(&t.pending_count) == 0:
        return Status.OK
    pthread_mutex_lock(&t.order_lock)
    if t.pending_count != 0:
        status = _merge_pending(t)
    pthread_mutex_unlock(&t.order_lock)
    return status


cdef void order_remove(Memtable* t, const Entry* e) noexcept nogil:
    """A leaf may become empty, and a separator may go on naming the entry."""
    cdef Path path
    cdef size_t i
    # It is the last pending one if there are any, unless a merge has run out of memory.
    for i in reversed(range(t.pending_count)):
        if t.pending[i] == e:
            t.pending_count -= 1
            t.pending[i] = t.pending[t.pending_count]
            return
    _descend(t, entry_key(e), &path)
    cdef Leaf* leaf = path.leaf
    i = _rank(entry_key(e), leaf.count, leaf.skip, leaf.heads, leaf.entries, False)
    leaf.count -= 1
    memmove(&leaf.heads[i], &leaf.heads[i + 1], (leaf.count - i) * sizeof(uint64_t))
    memmove(&leaf.entries[i], &leaf.entries[i + 1], (leaf.count - i) * sizeof(void*))
    t.tree_version += 1


cdef void order_free(Memtable* t) noexcept nogil:
    if t.root != NULL:
        _free_node(t, t.root, t.height)
        t.root = NULL
    free(t.pending)
    t.pending = NULL


# ---- cursors ----

cdef inline void _prefetch_entry(const Leaf* leaf, uint32_t position) noexcept nogil:
    cdef const Entry* e = leaf.entries[position]
    prefetch_line(e)
    prefetch_line(<const char*>e + 64)
    prefetch_line(<const char*>e + 128)
    prefetch_line(<const char*>e + 184)


cdef inline void _prefetch_leaf(const Leaf* leaf) noexcept nogil:
    cdef size_t i
    if leaf != NULL:
        for i in range(0, sizeof(leaf.entries), 64):
            prefetch_line(<const char*>leaf.entries + i)
        prefetch_line(leaf)


cdef inline void _look_ahead(const Leaf* leaf, uint32_t position) noexcept nogil:
    """Entries lie in the order of their arrival: a walk in key order misses the cache on each unless it asks early."""
    if position + AHEAD < leaf.count:
        _prefetch_entry(leaf, position + AHEAD)
    elif leaf.next != NULL and position + AHEAD - leaf.count < leaf.next.count:
        _prefetch_entry(leaf.next, position + AHEAD - leaf.count)


cdef inline void _look_back(const Leaf* leaf, uint32_t position) noexcept nogil:
    if position >= AHEAD:
        _prefetch_entry(leaf, position - AHEAD)
    elif leaf.previous != NULL and leaf.previous.count + position >= AHEAD:
        _prefetch_entry(leaf.previous, leaf.previous.count + position - AHEAD)


cdef inline void _settle_cursor(MemtableCursor* c) noexcept nogil:
    """A position behind a leaf's last entry is the next leaf's first."""
    while c.leaf != NULL and c.position >= c.leaf.count:
        c.leaf = c.leaf.next
        c.position = 0
        if c.leaf != NULL:
            _prefetch_leaf(c.leaf.next)
    c.entry = c.leaf.entries[c.position] if c.leaf != NULL else NULL


cdef inline void _settle_before(MemtableCursor* c, uint32_t rank) noexcept nogil:
    """Stand on the entry before a place in the leaf."""
    while c.leaf != NULL and rank == 0:
        c.leaf = c.leaf.previous
        if c.leaf != NULL:
            rank = c.leaf.count
            _prefetch_leaf(c.leaf.previous)
    c.entry = NULL
    if c.leaf != NULL:
        c.position = rank - 1
        c.entry = c.leaf.entries[c.position]


cdef int _start(MemtableCursor* c, Memtable* t) noexcept nogil:
    """1: there is a tree to search. 0: nothing is in the table."""
    c.table = t
    c.leaf = NULL
    c.entry = NULL
    if order_update(t) < 0:
        return Status.ERR_MEMORY
    c.tree_version = t.tree_version
    return t.root != NULL


cdef int cursor_seek(MemtableCursor* c, Memtable* t, Slice key) noexcept nogil:
    cdef Path path
    cdef int status = _start(c, t)
    if status <= 0:
        return status
    _descend(t, key, &path)
    c.leaf = path.leaf
    c.position = _rank(key, c.leaf.count, c.leaf.skip, c.leaf.heads, c.leaf.entries, False)
    _settle_cursor(c)
    return Status.OK


cdef int cursor_seek_back(MemtableCursor* c, Memtable* t, Slice key, bint or_equal) noexcept nogil:
    cdef Path path
    cdef int status = _start(c, t)
    if status <= 0:
        return status
    _descend(t, key, &path)
    c.leaf = path.leaf
    _settle_before(c, _rank(key, c.leaf.count, c.leaf.skip, c.leaf.heads, c.leaf.entries, or_equal))
    return Status.OK


cdef int cursor_next(MemtableCursor* c) noexcept nogil:
    if order_update(c.table) < 0:
        return Status.ERR_MEMORY
    if c.tree_version != c.table.tree_version and cursor_seek(c, c.table, entry_key(c.entry)) < 0:
        return Status.ERR_MEMORY
    c.position += 1
    _settle_cursor(c)
    if c.leaf != NULL:
        _look_ahead(c.leaf, c.position)
    return Status.OK


cdef int cursor_previous(MemtableCursor* c) noexcept nogil:
    if order_update(c.table) < 0:
        return Status.ERR_MEMORY
    if c.tree_version != c.table.tree_version:
        return cursor_seek_back(c, c.table, entry_key(c.entry), False)
    _settle_before(c, c.position)
    if c.leaf != NULL:
        _look_back(c.leaf, c.position)
    return Status.OK
