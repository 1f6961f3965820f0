"""Positions in a sequence; see positions.pxd for the tree and the bytes."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.util.coding cimport (
    Buffer, Slice, load_u64_big, put_bytes, put_u8, slice_compare, slice_of, store_u64_big,
)
from everwrite.util.status cimport Status

from bisect import bisect

cdef enum Side:
    LEFT = 0x40
    RIGHT = 0x80

cdef enum:
    GROUP_SIZE = 17
    LAST_BYTE = 0x80
    NESTED_BYTES_MIN = 38      # two levels
    # Stores that take turns in one gap nest their ranges. Beside a position this long they share them instead, at the
    # price that runs of single inserts can interleave.
    SHARED_BYTES_MIN = 1024
    # The 8 bytes of a slot are its number, and a byte that predicts the next insert. As stored they ascend on both
    # sides, so the first is neither 0 nor 0xff.
    SLOT_NUMBER_BITS = 56
    SLOT_FORWARD = 0x80        # the insert went to the right of the one before
    SLOT_TURNED = 0x40         # that was a change of direction
    SLOT_STREAK = 0x3F         # how many inserts before it had the same SLOT_TURNED
    RENUMBERED_PREFIX_MIN = 256
    RENUMBERED_GAIN_MIN = 1024
    RENUMBERED_BYTES_MAX = 32 << 20

# How the segment above a renumbered item begins.
RENUMBERED_MARK = b"\x80" + bytes(GROUP_SIZE) + b"\x04"
_RENUMBERED_LEFT_MARK = b"\x40" + b"\xff" * GROUP_SIZE + b"\xfb"


# ---- the bytes ----

cdef size_t _store_number(uint8_t* at, uint64_t value, uint8_t flip) noexcept nogil:
    """A length and big-endian bytes: such numbers sort as they count, and with `flip` 0xff the other way."""
    cdef size_t size = 0
    cdef size_t i
    while size < 8 and value >> (8 * size):
        size += 1
    at[0] = <uint8_t>size ^ flip
    for i in range(size):
        at[1 + i] = <uint8_t>(value >> (8 * (size - 1 - i))) ^ flip
    return 1 + size


cdef int _load_number(Slice name, size_t* at, uint8_t flip, uint64_t* value) noexcept nogil:
    cdef size_t size
    cdef size_t i
    if at[0] >= name.size:
        return Status.ERR_DECODE
    size = name.data[at[0]] ^ flip
    if size > 8 or name.size - at[0] - 1 < size:
        return Status.ERR_DECODE
    if size and name.data[at[0] + 1] == flip:
        return Status.ERR_DECODE       # a leading zero: there must be one name of a position only
    value[0] = 0
    for i in range(size):
        value[0] = (value[0] << 8) | (name.data[at[0] + 1 + i] ^ flip)
    at[0] += 1 + size
    return Status.OK


cdef int segment_next(Slice name, size_t at, Segment* segment) noexcept nogil:
    cdef uint8_t flip
    cdef uint64_t since = 0
    if at + 1 == name.size and name.data[at] == LAST_BYTE:
        return 0
    if at + GROUP_SIZE > name.size or (name.data[at] != Side.LEFT and name.data[at] != Side.RIGHT):
        return Status.ERR_DECODE
    segment.on_left = name.data[at] == Side.LEFT
    flip = 0xFF if segment.on_left else 0
    segment.start = at
    segment.opened = load_u64_big(name.data + at + 1)
    if segment.on_left:
        segment.opened = ~segment.opened
    segment.origin = load_u64_big(name.data + at + 9)
    segment.item = at + GROUP_SIZE
    segment.end = segment.item
    if (
        _load_number(name, &segment.end, flip, &since) < 0
        or _load_number(name, &segment.end, flip, &segment.index) < 0
        or since > ~segment.opened
    ):
        return Status.ERR_DECODE
    segment.timestamp = segment.opened + since
    return 1


cdef int _last_segment(Slice name, Segment* segment) noexcept nogil:
    """The item's own segment. OK, or ERR_DECODE."""
    cdef size_t at = 0
    cdef int status = Status.ERR_DECODE
    while True:
        status = segment_next(name, at, segment)
        if status <= 0:
            break
        at = segment.end
    return Status.ERR_DECODE if status < 0 or at == 0 else Status.OK


cdef bint position_valid(Slice name) noexcept nogil:
    cdef Segment segment
    return _last_segment(name, &segment) == Status.OK


# ---- where a new item goes ----

cdef struct Gap:
    # Two neighbours and who inserts between them.
    Slice left
    Slice right
    size_t common              # bytes that both begin with
    bint shared                # the ranges and items of all stores count as own
    Segment before             # the neighbours' own segments
    Segment behind
    uint64_t origin
    uint64_t timestamp


cdef void _open_group(Place* place, Slice path, bint on_left, const Gap* gap) noexcept nogil:
    place.path = path
    place.on_left = on_left
    place.since = 0
    place.group_size = GROUP_SIZE
    place.group[0] = Side.LEFT if on_left else Side.RIGHT
    store_u64_big(&place.group[1], ~gap.timestamp if on_left else gap.timestamp)
    store_u64_big(&place.group[9], gap.origin)


cdef inline bint _head_before(const uint8_t* head, size_t size, Slice name, size_t at) noexcept nogil:
    """Whether bytes that continue `name[:at]` with `head` sort before `name`. They never are its prefix."""
    return slice_compare(slice_of(head, size), slice_of(name.data + at, min(size, name.size - at))) < 0


cdef bint _fits(const Gap* gap, const Place* place) noexcept nogil:
    """Whether the place, which begins with a part of a neighbour's name, lies between the neighbours.

    The neighbour that it takes its path from and the other share `common` bytes: beyond these,
    the path alone decides on which side of the other it lies.
    """
    cdef uint8_t item[9]
    cdef const uint8_t* head = place.group
    cdef size_t size = place.group_size
    cdef size_t at = place.path.size
    if size == 0:
        size = _store_number(item, place.since, 0xFF if place.on_left else 0)
        head = item
    if gap.left.size and (place.path.data == gap.left.data or at <= gap.common):
        if _head_before(head, size, gap.left, at):
            return False
    if gap.right.size and (place.path.data == gap.right.data or at <= gap.common):
        if not _head_before(head, size, gap.right, at):
            return False
    return True


cdef bint _continue_run(const Gap* gap, const Segment* own, Slice name, Place* place) noexcept nogil:
    """In the group of a neighbour, behind the last or before the first item of this store's run."""
    if gap.timestamp <= own.timestamp:
        return False
    place.path = slice_of(name.data, own.item)
    place.group_size = 0
    place.on_left = own.on_left
    place.since = gap.timestamp - own.opened
    return _fits(gap, place)


cdef void _end_with_slot(Place* place, uint64_t slot, const Gap* gap) noexcept nogil:
    """Complete a place that ends before the 8 bytes of a slot. The group below it makes the names unique."""
    cdef uint8_t* at = &place.group[place.group_size]
    store_u64_big(at, slot)
    at[8] = Side.RIGHT
    store_u64_big(at + 9, gap.timestamp)
    store_u64_big(at + 17, gap.origin)
    place.group_size += 8 + GROUP_SIZE
    place.on_left, place.since = False, 0


cdef bint _below_own(const Gap* gap, Slice path, bint on_left, Place* place) noexcept nogil:
    """In a new group or range below an item of this store."""
    cdef uint8_t flip = 0xFF if on_left else 0
    _open_group(place, path, on_left, gap)
    if not _fits(gap, place):
        return False
    if path.size >= NESTED_BYTES_MIN:
        place.group[place.group_size], place.group[place.group_size + 1] = flip, 8 ^ flip
        place.group_size += 2
        _end_with_slot(place, (<uint64_t>1 << 63) | (0 if on_left else SLOT_FORWARD), gap)
    return True


cdef uint64_t _choose_slot(uint64_t low, uint64_t high, uint8_t last, bint forward) noexcept nogil:
    """A slot between two numbers. `last` is the prediction of the neighbour, which is the left one if `forward`.

    Halving would use up a range in 56 inserts. So the longer they keep going one way, or keep turning, the more room
    goes to the side where that puts the next one.
    """
    cdef bint turned = forward != (last & SLOT_FORWARD != 0)
    cdef int streak = min((last & SLOT_STREAK) + 1, <int>SLOT_STREAK) if turned == (last & SLOT_TURNED != 0) else 0
    cdef uint64_t step = max((high - low) >> (1 + streak // 3), <uint64_t>1)
    cdef uint64_t number = low + step if forward != turned else high - step
    return number << 8 | <uint64_t>(SLOT_FORWARD * forward | SLOT_TURNED * turned | streak)


cdef bint _in_own_range(const Gap* gap, bint forward, Place* place) noexcept nogil:
    """In this store's outermost range with a free slot in the gap, above the left neighbour if `forward`."""
    cdef Slice name = gap.left if forward else gap.right
    cdef Segment segment
    cdef uint64_t low, high
    cdef size_t at
    segment.end = 0
    while segment_next(name, segment.end, &segment) > 0:
        if not (gap.shared or segment.origin == gap.origin) or segment.index >> SLOT_NUMBER_BITS == 0:
            continue
        at = segment.end - 8
        low, high = <uint64_t>0x01 << 48, <uint64_t>0xFF << 48
        if forward or at <= gap.common:
            low = max(low, load_u64_big(gap.left.data + at) >> 8)
        if not forward or at <= gap.common:
            high = min(high, load_u64_big(gap.right.data + at) >> 8)
        if low + 1 < high:
            place.path, place.group_size = slice_of(name.data, at), 0
            _end_with_slot(place, _choose_slot(low, high, name.data[at + 7], forward), gap)
            return True
    return False


cdef bint _in_shared_range(const Gap* gap, Place* place) noexcept nogil:
    cdef bint forward = gap.before.timestamp >= gap.behind.timestamp
    return (
        _in_own_range(gap, forward, place)
        or _in_own_range(gap, not forward, place)
        or _below_own(gap, slice_of(gap.left.data, gap.before.end), False, place)
        or _below_own(gap, slice_of(gap.right.data, gap.behind.end), True, place)
    )


cdef bint _beside_left(const Gap* gap, Place* place) noexcept nogil:
    """Stay with this store's item on the left."""
    return (
        _in_own_range(gap, True, place)
        or (not gap.before.on_left and _continue_run(gap, &gap.before, gap.left, place))
        or _below_own(gap, slice_of(gap.left.data, gap.before.end), False, place)
    )


cdef bint _beside_right(const Gap* gap, Place* place) noexcept nogil:
    """Stay with this store's item on the right."""
    return (
        _in_own_range(gap, False, place)
        or (gap.behind.on_left and _continue_run(gap, &gap.behind, gap.right, place))
        or _below_own(gap, slice_of(gap.right.data, gap.behind.end), True, place)
    )


cdef bint _highest(const Gap* gap, Slice name, bint on_left, Place* place) noexcept nogil:
    """The group nearest to the root on the side of `name` or of an item above it, that lies in the gap."""
    cdef Segment segment
    cdef size_t at = 0
    cdef int status
    cdef bint outermost = (gap.left.size if on_left else gap.right.size) == 0
    while True:
        status = segment_next(name, at, &segment)
        if status == 0 or segment.on_left == on_left or (at == 0 and outermost):
            _open_group(place, slice_of(name.data, at), on_left, gap)
            if _fits(gap, place):
                return True
        if status <= 0:
            return False
        at = segment.end


cdef int place_between(Slice left, Slice right, uint64_t origin, uint64_t timestamp, Place* place) noexcept nogil:
    """Who goes on with a run of his own stays inside of it, so that runs of several stores at one
    place never mix; anybody else opens a group as near to the root as the neighbours allow.
    """
    cdef Gap gap
    cdef Place other
    cdef bint mine_left = False
    cdef bint mine_right = False
    cdef bint found
    gap.left = left
    gap.right = right
    gap.origin = origin
    gap.timestamp = timestamp
    gap.common = 0
    if left.size:
        if _last_segment(left, &gap.before) < 0:
            return Status.ERR_DECODE
        mine_left = gap.before.origin == origin
    if right.size:
        if _last_segment(right, &gap.behind) < 0:
            return Status.ERR_DECODE
        mine_right = gap.behind.origin == origin
    while gap.common < left.size and gap.common < right.size and left.data[gap.common] == right.data[gap.common]:
        gap.common += 1
    gap.shared = left.size and right.size and max(left.size, right.size) >= SHARED_BYTES_MIN
    if gap.shared and _in_shared_range(&gap, place):
        return Status.OK
    if mine_left and mine_right and gap.behind.timestamp > gap.before.timestamp:
        # The newer of two own neighbours is the one of the run that is being written.
        if _beside_right(&gap, place):
            return Status.OK
        mine_right = False
    if mine_left and _beside_left(&gap, place):
        return Status.OK
    if mine_right and _beside_right(&gap, place):
        return Status.OK
    if left.size == 0 and right.size == 0:
        _open_group(place, left, False, &gap)
        return Status.OK
    found = left.size != 0 and _highest(&gap, left, False, place)
    if right.size and _highest(&gap, right, True, &other) and (not found or other.path.size < place.path.size):
        place[0] = other
        found = True
    # The rest of a run would go to an own range above the place, so its first item has to.
    if found and _in_own_range(&gap, not place.on_left, &other) and other.path.size < place.path.size:
        place[0] = other
    return Status.OK if found else Status.ERR_DECODE


cdef int place_at_end(Slice neighbour, bint on_left, uint64_t origin, uint64_t timestamp, Place* place) noexcept nogil:
    cdef Gap gap
    cdef Slice nothing = slice_of(NULL, 0)
    gap.left = nothing if on_left else neighbour
    gap.right = neighbour if on_left else nothing
    gap.origin = origin
    gap.timestamp = timestamp
    gap.common = 0
    _open_group(place, nothing, on_left, &gap)
    # It does not fit if the neighbour was placed by a clock that has been set back since.
    return Status.OK if _fits(&gap, place) else place_between(gap.left, gap.right, origin, timestamp, place)


cdef int place_name(const Place* place, uint64_t index, uint64_t count, Buffer* into) noexcept nogil:
    cdef uint8_t item[18]
    cdef uint8_t flip = 0xFF if place.on_left else 0
    cdef size_t size = _store_number(item, place.since, flip)
    size += _store_number(&item[size], count - 1 - index if place.on_left else index, flip)
    into.size = 0
    return (
        put_bytes(into, place.path.data, place.path.size)
        | put_bytes(into, place.group, place.group_size)
        | put_bytes(into, item, size)
        | put_u8(into, LAST_BYTE)
    )


def renumbering(bytes path not None, bytes left not None, items_under):
    """Short positions for the items around a place whose `path` is too long, as a dict from old to new.

    `left` is the position before the place, or empty. `items_under(prefix)` returns, in order, each position with that
    prefix and the bytes that moving its item takes. The result is empty if one change cannot move enough items.
    """
    cdef Segment segment
    cdef size_t size = len(path), kept = RENUMBERED_PREFIX_MIN
    segment.end = 0
    while kept + RENUMBERED_GAIN_MIN < size:
        if segment_next(slice_of(<const uint8_t*>path, size), segment.end, &segment) <= 0:
            break
        if segment.end >= kept:
            names, total = [], 0
            for name, cost in items_under(path[: segment.end]):
                names.append(name)
                if (total := total + cost) > RENUMBERED_BYTES_MAX:
                    break
            else:
                return _renumbered(path[: segment.end], left, names)
            kept = (kept + size) // 2
    return {}


cdef dict _renumbered(bytes prefix, bytes left, list names):
    """Items count from the ends, so stores that have only inserted at the place agree on their common items."""
    cdef bytes name
    moves = {}
    for rank, name in enumerate(names):
        index = 0x01000000 + rank if name <= left else 0x7F000000 + rank - len(names)
        moved = prefix + RENUMBERED_MARK + index.to_bytes(4, "big") + identity_of(name)
        if moved != name:
            moves[name] = moved
    return moves


def identity_of(bytes name not None):
    """The end of a position, which names its item also after a renumbering. Raises ValueError."""
    cdef Segment own
    if _last_segment(slice_of(<const uint8_t*>name, len(name)), &own) < 0:
        raise ValueError(f"{name!r} is not a position")
    return name[own.start :]


def inserted_by(bytes name not None):
    """The origin and timestamp of the update that inserted the item at a position. Raises ValueError."""
    cdef Segment own
    if _last_segment(slice_of(<const uint8_t*>name, len(name)), &own) < 0:
        raise ValueError(f"{name!r} is not a position")
    return own.origin, own.timestamp


def is_renumbered(bytes name not None):
    """Whether a position has the form that a renumbering gives. Raises ValueError."""
    return name[: max(len(name) - len(identity_of(name)) - 4, 0)].endswith((RENUMBERED_MARK, _RENUMBERED_LEFT_MARK))


def late_moves(dict moves not None, names):
    """Extend a renumbering to those of the positions `names` that were inserted among its items concurrently."""
    prefix, mark, _ = next(iter(moves.values())).rpartition(RENUMBERED_MARK)
    # An earlier renumbering may have given an item its new position already.
    size, late = len(prefix + mark) + 4, {}
    unmoved = {name: name for name in names if name.startswith(prefix + mark) and name[size:] == identity_of(name)}
    moves = unmoved | moves
    sources = sorted(moves)
    for rank, name in enumerate(sorted(names)):
        if name.startswith(prefix) and name not in moves:
            # Below the item before it, or else on the left of the first.
            at = bisect(sources, name)
            segment = RENUMBERED_MARK if at else _RENUMBERED_LEFT_MARK
            index = (0x01000000 + rank).to_bytes(4, "big")
            neighbour = moves[sources[max(at - 1, 0)]]
            late[name] = neighbour[:len(neighbour) - 1] + segment + index + identity_of(name)
    return late
