"""What other replicas have of some keys and this store hasn't: asked for, answered and joined.

This is the first phase of a read or write at a quorum (Attiya, Bar-Noy, Dolev, *Sharing memory robustly in
message-passing systems*, 1995). A key's causal context stands for its state, exactly: replicas with the same context
hold the same. So a question is the contexts that the asking store has of the keys, and who answers sends states only
of those keys of which it knows more. It keeps nothing of a question.
"""

from libc.stdint cimport SIZE_MAX, uint8_t, uint64_t
from libc.string cimport memcpy

from everwrite.crdt.change cimport Change, change_parse, is_part, put_seen
from everwrite.crdt.clock cimport Dot, Vector, vector_covers, vector_free, vector_init, vector_load, vector_raise
from everwrite.crdt.state cimport MAX_KEY, SPACE_USER, ContextWalk, Row, context_next, context_walk, rows_find
from everwrite.keys.deltas cimport delta_begin, delta_end
from everwrite.replica.repair.state_parts cimport current_state
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_reserve, get_bytes, get_slice, get_varint, load_u64,
    reader_left, reader_of, slice_of, store_u64, store_varint,
)
from everwrite.util.status cimport Status

import struct

from everwrite.crdt.parts import as_body, split_state
from everwrite.errors import ProtocolError, TooLargeError, shown_key
from everwrite.replica.locking import Locked
from everwrite.replica.repair.exchange import join_state_batch

cdef enum:
    PAIR_BYTES = 16           # origin and timestamp
    VARINT_BYTES_MAX = 10
    PIECE_KEYS_MAX = 4096     # of a question, looked at for one piece of its answer
    LARGE_ELEMENTS = 256      # above it, or above so long a value, a state costs more than the wait for the log
    LARGE_VALUE_BYTES = 1 << 16


cdef struct Item:
    # Of a question: a key, and the context that the asking store has of it.
    Slice key
    const uint8_t* pairs
    size_t count


# ---- asking ----

cdef int put_question(Store store, Slice key, bint of_members, Buffer* out) noexcept nogil:
    cdef const Vector* behind
    cdef ContextWalk walk
    cdef Dot dot
    cdef uint8_t* at
    cdef size_t pairs = 0
    cdef int status = store.errors.failed if store.errors.failed else store.keyspace.load(SPACE_USER, key)
    if status < 0:
        return status
    behind = &store.keyspace.nothing if of_members else store.keyspace.background()
    walk = context_walk(&store.keyspace.head, behind)
    while context_next(&walk, &dot):
        pairs += 1
    if buffer_reserve(out, key.size + PAIR_BYTES * pairs + 2 * VARINT_BYTES_MAX) < 0:
        return Status.ERR_MEMORY
    at = out.data + out.size
    at += store_varint(at, key.size)
    memcpy(at, key.data, key.size)
    at += key.size
    at += store_varint(at, pairs)
    walk = context_walk(&store.keyspace.head, behind)
    while context_next(&walk, &dot):
        store_u64(at, dot.origin)
        store_u64(at + 8, dot.timestamp)
        at += PAIR_BYTES
    out.size = at - out.data
    return Status.OK


def question(Store store not None, keys):
    """A question for what other stores know of these users' keys beyond this one: bytes for `answer`.

    `keys`: up to any number of them; one that isn't there counts, too. Raises TooLargeError for a key over 64 KiB.
    """
    cdef Buffer asked
    cdef Slice name
    cdef int status = Status.OK
    buffer_init(&asked)
    try:
        for key in keys:
            if len(key) > MAX_KEY:
                raise TooLargeError(f"key {shown_key(key[:64])}... has {len(key)} bytes; the limit is {MAX_KEY}")
            name = slice_of(<const uint8_t*><bytes>key, len(key))
            with nogil:
                store.lock()
                status = put_question(store, name, False, &asked)
                store.unlock()
            store._check(status)
        return asked.data[: asked.size] if asked.size else b""
    finally:
        buffer_free(&asked)


_PAIR = struct.Struct("<QQ")


def question_about(bytes key not None, positions):
    """A question as `question` makes it, of who knows of a key what a vector (a mapping) covers."""
    pairs = [_PAIR.pack(origin, timestamp) for origin, timestamp in sorted(positions.items()) if timestamp]
    return _varint(len(key)) + key + _varint(len(pairs)) + b"".join(pairs)


cdef bytes _varint(size_t number):
    cdef uint8_t room[VARINT_BYTES_MAX]
    return room[: store_varint(room, number)]


def keys_in(bytes asked not None):
    """The keys of a question, a list. Raises ProtocolError when it is malformed."""
    cdef Reader r = reader_of(slice_of(<const uint8_t*>asked, len(asked)))
    cdef Item item
    keys = []
    while reader_left(&r):
        if _next_item(&r, &item) != Status.OK:
            raise ProtocolError("a question is malformed")
        keys.append(item.key.data[: item.key.size])
    return keys


# ---- answering ----

cdef inline Dot _pair_at(const uint8_t* pairs, size_t index) noexcept nogil:
    cdef Dot dot
    dot.origin = load_u64(pairs + PAIR_BYTES * index)
    dot.timestamp = load_u64(pairs + PAIR_BYTES * index + 8)
    return dot


cdef int _next_item(Reader* r, Item* item) noexcept nogil:
    """Read an item and check all of it: OK or ERR_DECODE."""
    cdef uint64_t count
    cdef uint64_t before = 0
    cdef Dot dot
    cdef size_t i
    item.key = get_slice(r)
    count = get_varint(r)
    if r.failed or item.key.size > <size_t>MAX_KEY or count > reader_left(r) // PAIR_BYTES:
        return Status.ERR_DECODE
    item.count = count
    item.pairs = get_bytes(r, PAIR_BYTES * item.count).data
    for i in range(item.count):
        dot = _pair_at(item.pairs, i)
        if dot.timestamp == 0 or (i and dot.origin <= before):
            return Status.ERR_DECODE
        before = dot.origin
    return Status.OK


cdef bint _next_beyond(
    Store store, ContextWalk* walk, bint of_members, const Item* item, size_t* i, Dot* dot
) noexcept nogil:
    """The walk's next dot that the item's context doesn't cover, nor, if `of_members`, the horizon."""
    while context_next(walk, dot):
        if of_members and vector_covers(store.keyspace.background(), dot.origin, dot.timestamp):
            continue
        while i[0] < item.count and _pair_at(item.pairs, i[0]).origin < dot.origin:
            i[0] += 1
        if i[0] == item.count or _pair_at(item.pairs, i[0]).origin > dot.origin or (
            _pair_at(item.pairs, i[0]).timestamp < dot.timestamp
        ):
            return True
    return False


cdef bint _is_covered(Store store, bint of_members, const Item* item) noexcept nogil:
    """Whether the item's context covers the loaded key's."""
    cdef ContextWalk walk = context_walk(&store.keyspace.head, store.keyspace.background())
    cdef Dot dot
    cdef size_t i = 0
    return not _next_beyond(store, &walk, of_members, item, &i, &dot)


cdef int _next_uncovered(Store store, Reader* r, bint of_members, Item* item, size_t* looks) noexcept nogil:
    """The next item of a valid question of which this store knows more: 1, or a negative Status.

    0: at the end, or none was found in as many items as `looks` still allows.
    """
    cdef int status
    while reader_left(r) and looks[0]:
        _next_item(r, item)
        looks[0] -= 1
        store.lock()
        status = store.errors.failed if store.errors.failed else store.keyspace.load(SPACE_USER, item.key)
        if status >= 0:
            status = not _is_covered(store, of_members, item)
        store.unlock()
        if status != 0:
            return status
    return 0


cdef bint _is_large(Store store) noexcept nogil:
    """Whether the loaded key's state is large."""
    cdef uint64_t elements = 0
    cdef int i
    for i in range(store.keyspace.head.collection_count):
        elements += store.keyspace.head.collections[i].count
    return elements > LARGE_ELEMENTS or store.keyspace.head.value.size > <size_t>LARGE_VALUE_BYTES


cdef object _add_positions(Store store, const Item* item, dict positions):
    """Raise `positions` to what the loaded key's context has beyond the item's."""
    cdef ContextWalk walk = context_walk(&store.keyspace.head, store.keyspace.background())
    cdef Dot dot
    cdef size_t i = 0
    while _next_beyond(store, &walk, True, item, &i, &dot):
        positions[dot.origin] = max(positions.get(dot.origin, 0), dot.timestamp)


cdef bint _answer_by_positions(Store store, const Item* item, dict positions) except -1:
    """Whether positions do for the item's key, which were added then."""
    cdef int status
    with Locked(store.keyspace):
        with nogil:
            status = store.errors.failed or store.keyspace.load(SPACE_USER, item.key)
        store._check(status)
        if large := _is_large(store):
            _add_positions(store, item, positions)
    return large


def answer(
    Store store not None, bytes question not None, size_t limit=0, dict positions=None, *, bint of_members=False,
    list large=None,
):
    """The states of the keys of a question that this store knows more of than who asks, for `join_states`.

    Returns (states, rest): a large state comes as its parts (`parts.split_state`), each an item of its own. After about
    `limit` bytes, or a few thousand keys (with 0: never), what is left is for `answer(rest)`, maybe after no state at
    all; `rest` is empty at the end. `positions`: gets, by origin, how far an asking store has to have applied the logs
    that it lacks of keys whose states are large, which are left out then. `of_members`: who asks is one of those of
    whom this store's horizon tells what they hold; nothing is answered that only tells of what lies behind it.
    `large`: gets the `StateParts` of a large state, which follows the others and ends this piece.
    As safe from a crash as what `open_stream` gives. Raises ProtocolError when the question is malformed.
    """
    cdef Slice asked = slice_of(<const uint8_t*>question, len(question))
    cdef Reader r = reader_of(asked)
    cdef Item item
    cdef size_t size = 0
    cdef size_t looks = PIECE_KEYS_MAX if limit else SIZE_MAX
    cdef int status = Status.OK
    with nogil:
        while reader_left(&r) and status == Status.OK:
            status = _next_item(&r, &item)
    if status < 0:
        raise ProtocolError("malformed question: one of its keys or contexts can't be decoded; nothing was answered")
    r = reader_of(asked)
    states = []
    answered = set()
    while not limit or size < limit:
        with nogil:
            status = _next_uncovered(store, &r, of_members, &item, &looks)
        store._check(status)
        if status == 0:
            break
        key = item.key.data[: item.key.size]
        # A key that many commands want is asked about by each of them.
        if key in answered:
            continue
        answered.add(key)
        if positions is not None and _answer_by_positions(store, &item, positions):
            continue
        state = current_state(store.keyspace, bytes([SPACE_USER]) + key, large is not None, False)
        if not isinstance(state, bytes):
            large.append(state)
            break
        size += len(state)
        states += split_state(state)
    if states or large:
        with nogil:
            # What a crash of this store could take back must not leave it.
            status = store.keyspace.write_log(store.committer.sync_always)
        store._check(status)
    return states, r.at[: reader_left(&r)]


# ---- joining ----

class Conversation:
    """The answer to one question by one store, which may come in several pieces: the scope of the parts in it.

    `recorded` is as in `join_state_batch`.
    """

    def __init__(self, recorded=False):
        self.keys_in_parts, self.recorded = set(), recorded

    @property
    def whole(self):
        """Whether every state of which a part has come was joined: at the end of an answer it must be so."""
        return not self.keys_in_parts


def join_states(Store store not None, states, conversation=None):
    """Join states and parts of states that `answer` gave; durable after `Store.commit_log`. How many brought news.

    `conversation`: the `Conversation` that they belong to, whose later pieces may bring the other parts of a
    state; None: all is there. A state counts with its last part. Raises ProtocolError (malformed, with updates of
    this store's own that it never made, or parts are missing), ClockDriftError, TooLargeError: nothing of `states`
    was joined then, but whole states when only parts are missing.
    """
    cdef Change change
    scope = Conversation() if conversation is None else conversation
    if not states:
        return 0
    joined, keys, _ = join_state_batch(store, as_body(states), len(states), scope, False, scope.recorded)
    for each in states:
        change_parse(slice_of(<const uint8_t*><bytes>each, len(each)), &change)
        if is_part(&change):
            scope.keys_in_parts.add(change.key.data[: change.key.size])
    scope.keys_in_parts -= keys
    if conversation is None and not scope.whole:
        forget_parts(store, scope)
        raise ProtocolError("the states end in the middle of one: parts of it are missing, and it wasn't joined")
    return joined


def forget_parts(Store store not None, conversation not None):
    """Let go of the parts of a conversation that has ended early."""
    with Locked(store.keyspace):
        for named in [named for named in store.receiver.staging.parts.waiting if named[0] is conversation]:
            store.receiver.staging.parts.forget(named)


# ---- what the writers of a key had seen ----

def write_after(Store store not None, keys, positions):
    """Tell whoever reads some users' keys from now on, in whatever store, what their next writer has seen.

    `positions`: a mapping of origins to timestamps, which this store has to have applied. `seen_by_writers` gives them
    back. They are no part of a key's causal context, and what that covers here others may lack. What every store has
    isn't kept, nor this one's own updates, which come first in its log. Durable with the next write.
    """
    cdef Vector wanted
    cdef Slice name
    cdef int status
    vector_init(&wanted)
    try:
        vector_load(&wanted, positions)
        for key in keys:
            name = slice_of(<const uint8_t*><bytes>key, len(key))
            with nogil:
                store.lock()
                status = put_dependencies(store, name, &wanted, True)
                store.unlock()
            store._check(status)
    finally:
        vector_free(&wanted)


cdef int put_dependencies(Store store, Slice key, const Vector* wanted, bint creates) noexcept nogil:
    cdef Vector dots
    cdef Dot dot
    cdef const Row* row
    cdef size_t i
    cdef int status = store.keyspace.begin(key)
    if status < 0 or (store.keyspace.absent and not creates):
        return status
    status = Status.OK
    vector_init(&dots)
    for i in range(wanted.size):
        dot = wanted.dots[i]
        row = rows_find(store.keyspace.head.rows, store.keyspace.head.size, dot.origin)
        if (
            dot.origin != store.keyspace.own_origin
            and (row == NULL or row.seen < dot.timestamp)
            and not vector_covers(&store.keyspace.horizon.base, dot.origin, dot.timestamp)
        ):
            status = min(status, vector_raise(&dots, dot.origin, dot.timestamp))
    if dots.size and status == Status.OK:
        status = delta_begin(store.keyspace)
        if status == Status.OK:
            status = put_seen(&store.keyspace.delta, dots.dots, dots.size)
        if status == Status.OK:
            status = delta_end(store.keyspace)
    vector_free(&dots)
    return min(status, Status.OK)


def seen_by_writers(Store store not None, keys):
    """What the writers of some users' keys had seen, by `write_after`: a dict of origins to timestamps.

    Without what every store has.
    """
    cdef Slice name
    cdef const Row* row
    cdef size_t i
    cdef int status
    positions = {}
    for key in keys:
        name = slice_of(<const uint8_t*><bytes>key, len(key))
        with Locked(store.keyspace):
            with nogil:
                status = store.errors.failed or store.keyspace.load(SPACE_USER, name)
            for i in range(store.keyspace.head.size if status > 0 else 0):
                row = &store.keyspace.head.rows[i]
                if row.seen and not vector_covers(&store.keyspace.horizon.base, row.origin, row.seen):
                    positions[row.origin] = max(positions.get(row.origin, 0), row.seen)
        store._check(status)
    return positions
