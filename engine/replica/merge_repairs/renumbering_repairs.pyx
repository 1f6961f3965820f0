"""Planning the repair of a renumbering; see renumbering_repairs.pxd.

A *path* is an element's name as a tuple of JSON steps; that of a list's item has one step.
"""

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, ELEMENT_WRITE, PART_ELEMENT, PART_ELEMENT_STATE, Change, Part, dot_at, floor_at, part_next,
)
from everwrite.crdt.clock cimport Dot, vector_dict
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS
from everwrite.crdt.state cimport (
    Head, Row, element_add_dot, element_decode, element_encode, element_live, head_context_dict, head_decode,
    head_ttl_dot, row_live,
)
from everwrite.keys.data_type cimport DataType
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.elements cimport put_written
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, empty_slice, get_slice, put_bytes, reader_left, reader_of,
)

from everwrite.crdt.clock import merge
from everwrite.crdt.positions import RENUMBERED_MARK, identity_of, inserted_by, late_moves
from everwrite.replica.merge_repairs.renumbered_states import LiveElement, Side, StatePlan

cdef enum:
    ENTRY_PAGE_BYTES = 256 << 10
    MOVED_NAME_BYTES_MIN = 256
    LONGEST_MOVED_BYTES_MIN = 1024


cdef class MovedItems:
    """Leaves one copy of each item that still exists."""

    cdef int kind
    cdef list removals          # names
    cdef dict writes            # values by name
    cdef dict sources           # of the writes that depend on the survival of their old copy, its name
    cdef set causes             # dots: a replica must not remove one copy before it has the other

    def __call__(self, Keyspace keys not None):
        for name, source in self.sources.items():
            keys.errors.check(keys.load_element(self.kind, bytes_slice(source)))
            if not element_live(&keys.element):
                self.writes.pop(name, None)     # the state has also brought a winning delete or a replacement
        keys.errors.check(delta_begin(keys))
        for name in [*self.removals, *self.writes]:
            keys.errors.check(keys.load_element(self.kind, bytes_slice(name)))
            while self.causes:
                origin, timestamp = self.causes.pop()
                keys.errors.check(element_add_dot(&keys.element, Dot(origin, timestamp), empty_slice()))
            value, flags = self.writes.get(name, b""), ELEMENT_WRITE * (name in self.writes)
            keys.errors.check(put_element(keys, self.kind, bytes_slice(name), flags, bytes_slice(value), 0, True))
        keys.errors.check(delta_end(keys))


cdef inline bint _may_be_moved(const Part* part) noexcept nogil:
    return (
        part.tag == PART_ELEMENT_STATE and TRAITS[part.kind].positional
        and part.name.size >= MOVED_NAME_BYTES_MIN
    )


cdef bint may_renumber(const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef bint removes = False, writes = False
    cdef Part part
    if change.flags & CHANGE_FULL_STATE:
        while reader_left(&r) > MOVED_NAME_BYTES_MIN and part_next(&r, &part) == 1:
            if _may_be_moved(&part):
                return True
        return False
    if change.parts.size < LONGEST_MOVED_BYTES_MIN or change.parts.data[0] != PART_ELEMENT:
        return False
    while part_next(&r, &part) == 1 and part.tag == PART_ELEMENT and TRAITS[part.kind].positional:
        removes |= part.flags == 0 and part.name.size >= LONGEST_MOVED_BYTES_MIN
        writes |= part.flags == ELEMENT_WRITE and part.name.size >= MOVED_NAME_BYTES_MIN
    return removes and writes


cdef tuple _path_identity(tuple path):
    return tuple([identity_of(step[1:]) if step.startswith(b"[") else step for step in path])


def _entries_of(Keyspace keys, int kind):
    """Yield (name, stored bytes) of the loaded key's elements of one kind."""
    start = b""
    while start is not None:
        entries, start = _page_of_entries(keys, kind, start)
        yield from entries


cdef tuple _page_of_entries(Keyspace keys, int kind, bytes start):
    cdef Walk walk
    cdef Slice name
    cdef size_t size = 0
    entries = []
    try:
        keys.errors.check(keys.walk_elements(kind, &walk))
        keys.errors.check(put_bytes(&walk.edge, <const unsigned char*>start, len(start)))
        while keys.errors.check(walk_next(&walk, keys.lsm, &name)):
            if size > ENTRY_PAGE_BYTES:
                return entries, slice_bytes(name)
            keys.encoded.size = 0
            keys.errors.check(walk_element(&walk, keys.lsm, &keys.their_element))
            keys.errors.check(element_encode(&keys.their_element, &keys.encoded))
            entries.append((slice_bytes(name), slice_bytes(buffer_slice(&keys.encoded))))
            size += name.size + keys.encoded.size
    finally:
        walk_free(&walk, keys.lsm)
    return entries, None


cdef dict _live_elements(Keyspace keys, int kind, entries):
    """By path, the live ones with long names among pairs of name and encoded element."""
    cdef Reader r
    cdef size_t i
    found = {}
    for name, stored in entries:
        if len(name) < MOVED_NAME_BYTES_MIN:
            continue
        keys.errors.check(element_decode(&keys.element, bytes_slice(stored)))
        if not element_live(&keys.element):
            continue
        dots, writes = set(), set()
        for i in range(keys.element.size):
            dots.add(dot := (keys.element.dots[i].dot.origin, keys.element.dots[i].dot.timestamp))
            if not (<DataType>DATA_TYPES[kind]).is_trace(keys.element.dots[i].value):
                writes.add(dot)
        for i in range(keys.element.row_count):
            if row_live(&keys.element.rows[i]):
                dots.add((keys.element.rows[i].origin, keys.element.rows[i].counter))
        keys.encoded.size = 0
        keys.errors.check(put_written(kind, empty_slice(), &keys.element, &keys.encoded))
        r = reader_of(buffer_slice(&keys.encoded))
        get_slice(&r)
        found[(<DataType>DATA_TYPES[kind]).path_of(name)] = LiveElement(slice_bytes(get_slice(&r)), dots, writes)
    return found


cdef class Renumbering:
    """A change's moves, and the loaded key's elements that they concern."""

    cdef int kind
    cdef bint is_repair         # which has only some of the moves, and begins with a removal
    cdef dict removed           # by path, the dots and floors that the change removes
    cdef dict written           # by identity, the path and value of each copy that it writes
    cdef tuple array            # the path above the items
    cdef dict moves             # from old positions to new ones

    cdef int read(self, const Change* change) except -1:
        cdef Reader r = reader_of(change.parts)
        cdef Part part
        cdef Row floor
        cdef size_t i
        self.removed, self.written, self.moves = {}, {}, {}
        while part_next(&r, &part) == 1 and part.tag == PART_ELEMENT and part.kind == (self.kind or part.kind):
            self.is_repair |= not (self.kind or part.flags)
            self.kind, path = part.kind, (<DataType>DATA_TYPES[part.kind]).path_of(slice_bytes(part.name))
            if part.flags == ELEMENT_WRITE:
                self.written[_path_identity(path)] = path, slice_bytes(part.value)
            elif part.flags == 0:
                dots = self.removed[path] = set()
                for i in range(part.dot_count):
                    dots.add((dot_at(part.dots, i).origin, dot_at(part.dots, i).timestamp))
                for i in range(part.floor_count):
                    floor_at(part.floors, i, &floor)
                    dots.add((floor.origin, floor.floor))
        sources = {_path_identity(path): path for path in self.removed}
        self.written = {item: copy for item, copy in self.written.items() if sources.get(item, copy[0]) != copy[0]}
        for item, (path, _) in self.written.items():
            depth = len(path) - 1
            if sources[item][depth] != path[depth] and RENUMBERED_MARK in path[depth]:
                self.array, self.moves[sources[item][depth][1:]] = path[:depth], path[depth][1:]
        return len(self.moves)

    cdef dict held(self, Keyspace keys):
        """By path, the value of each live element in the array, and its updates that the change has not seen."""
        found, depth = {}, len(self.array)
        for path, element in _live_elements(keys, self.kind, _entries_of(keys, self.kind)).items():
            if len(path) > depth and path[:depth] == self.array and path[depth].startswith(b"["):
                found[path] = element.value, element.dots.difference(self.removed.get(path, ()))
        return found

    cdef void plan(self, Keyspace keys, MovedItems repair):
        """Fill in the repair."""
        cdef DataType data_type = <DataType>DATA_TYPES[self.kind]
        depth, targets = len(self.array), {identity_of(new): new for new in self.moves.values()}
        held = self.held(keys)
        positions = {path[depth][1:] for path in held}
        twins = {each for each in positions if identity_of(each) in targets and each not in self.moves}
        # All replicas keep the same one of two renumbered copies.
        moves = self.moves | {each: min(each, targets[identity_of(each)]) for each in twins}
        for old, new in late_moves(self.moves, positions).items() if not (twins or self.is_repair) else ():
            # Replicas could choose different positions, so only the store that has inserted the item moves it.
            if is_own(keys, inserted_by(old)[0]):
                moves[old] = new
        kept = set()
        for path, (value, unseen) in held.items():
            if (position := moves.get(path[depth][1:])) is None:
                continue
            home = (*self.array, b"[" + position, *path[depth + 1 :])
            kept.add(home)
            if unseen:
                repair.causes.update(unseen)
            if not unseen or home == path:
                continue
            if self.written.get(_path_identity(path)) != (home, value):
                # Another replica's copy could undo what the author has done since its own repair.
                if not any([is_own(keys, origin) for origin, _ in unseen]):
                    continue
                repair.writes[data_type.name_of(home)] = value
            repair.removals.append(data_type.name_of(path))
        repair.removals += [data_type.name_of(path) for path, _ in self.written.values() if path not in kept]


cdef inline bint _is_unseen(Keyspace keys, Dot dot) noexcept:
    return keys.key_context(dot.origin) < dot.timestamp


cdef void _plan_for_state(Keyspace keys, const Change* change, MovedItems repair):
    """Fill in the repair."""
    cdef Reader ahead, r = reader_of(change.parts)
    cdef const Head* head = &keys.theirs
    cdef Part part
    part_next(&r, &part)
    keys.errors.check(head_decode(&keys.theirs, part.value))
    context = merge(head_context_dict(&keys.head), vector_dict(keys.background()))
    if not context or merge(context, head_context_dict(head)) == context:
        return     # nothing is concurrent
    # Without such a name nothing is copied, however large the state is.
    ahead = r
    while part_next(&ahead, &part) == 1:
        if _may_be_moved(&part) and RENUMBERED_MARK in slice_bytes(part.name):
            break
    else:
        return
    entries = []
    while part_next(&r, &part) == 1:
        if _may_be_moved(&part) and part.kind == (repair.kind or part.kind):
            repair.kind = part.kind
            entries.append((slice_bytes(part.name), slice_bytes(part.value)))
    if not any([RENUMBERED_MARK in name for name, _ in entries]):
        return
    mine = Side(_live_elements(keys, repair.kind, _entries_of(keys, repair.kind)), context)
    theirs = Side(_live_elements(keys, repair.kind, entries), head_context_dict(head))
    deletes = []
    # An override also writes old positions again, and sets the TTL.
    if keys.head.has_register and not _is_unseen(keys, head_ttl_dot(head)):
        deletes.append((keys.head.dot.origin, keys.head.dot.timestamp))
    plan = StatePlan(
        mine, theirs, lambda origin: is_own(keys, origin),
        (head.has_register and _is_unseen(keys, head.dot)) or _is_unseen(keys, head.replacement.dot),
        lambda dot: bool(deletes and (theirs.unseen(deletes) or dot[1] <= deletes[0][1])),
    )
    plan.make()
    repair.causes = plan.causes
    repair.removals = [(<DataType>DATA_TYPES[repair.kind]).name_of(path) for path in plan.removals]
    for target, (source, value) in plan.moves.items():
        name = (<DataType>DATA_TYPES[repair.kind]).name_of(target)
        repair.writes[name], repair.sources[name] = value, (<DataType>DATA_TYPES[repair.kind]).name_of(source)


cdef object renumbering_repair(Keyspace keys, const Change* change):
    cdef Renumbering renumbering = Renumbering()
    cdef MovedItems repair = MovedItems()
    repair.removals, repair.writes, repair.sources = [], {}, {}
    try:
        if change.flags & CHANGE_FULL_STATE:
            _plan_for_state(keys, change, repair)
        elif renumbering.read(change):
            repair.kind, repair.causes = renumbering.kind, {(change.dot.origin, change.dot.timestamp)}
            renumbering.plan(keys, repair)
    except ValueError:
        return None     # a step that is no position, which no renumbering writes
    return repair if repair.removals else None
