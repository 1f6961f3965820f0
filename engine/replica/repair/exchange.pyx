"""States of single keys out of a store and into it, outside of the log's order; for `reconcile`.

What is joined here is logged as a state without a dot, before anything that builds on it. It
raises the contexts of keys, never `applied`: which prefix of each origin's log the store holds
is another question, and only changes and claims answer it.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport PART_HEAD, Change, Part, change_parse, is_part, part_next
from everwrite.crdt.state cimport SPACE_SYSTEM, SPACE_USER, head_context_dict, head_decode
from everwrite.keys.elements cimport spell_out_context
from everwrite.replica.receiving.decoded_batch cimport validate_batch
from everwrite.replica.receiving.large_targets cimport set_aside_sweeps
from everwrite.replica.repair.state_parts cimport current_state
from everwrite.replica.receiving.staging cimport context_of
from everwrite.replica.receiving.state_records cimport record_repair
from everwrite.replica.store cimport Store
from everwrite.storage.spool cimport spooled_slice
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of, slice_of
from everwrite.util.status cimport check

from everwrite.crdt.parts import position_of
from everwrite.errors import ClockDriftError, ProtocolError
from everwrite.replica.locking import Locked
from everwrite.replica.log.frames import log_basis_floor


def contexts(Store store not None, list keys):
    """The causal contexts of these users' keys, each a dict of origin to timestamp; of absent ones, the horizon."""
    cdef Slice name
    cdef int status
    result = []
    for key in keys:
        name = slice_of(<const uint8_t*><bytes>key, len(key))
        with Locked(store.keyspace):
            with nogil:
                status = store.errors.failed or store.keyspace.load(SPACE_USER, name)
                if status >= 0:
                    status = spell_out_context(store.keyspace)
            check(status)
            result.append(head_context_dict(&store.keyspace.head))
    return result


def collect_states(Store store not None, list keys, size_t limit, bint of_system=False):
    """The states of as many of these users' keys, from the first on, as `limit` bytes hold; at least of one.

    Returns (states, keys looked at), each as `Store.outgoing_state` gives it; a large one comes alone. What isn't
    there has none, unless it may have been collected: then the horizon is its state. Everything in them is durable.
    With `of_system`, the keys are names of system entries.
    """
    cdef size_t size = 0, looked = 0
    cdef bint large
    cdef int status
    space, states = bytes([SPACE_SYSTEM if of_system else SPACE_USER]), []
    for key in keys:
        state = current_state(store.keyspace, space + key, True, True)
        large = state is not None and not isinstance(state, bytes)
        if state is not None:
            size += 0 if large else len(state)
            if looked and (large or size > limit):
                break
            states.append(state)
        looked += 1
        if large:
            break
    with nogil:
        status = store.keyspace.write_log(True)
    store._check(status)
    return states, looked


def raise_basis_floor(Store store not None, source not None):
    """Keep the deletes behind the `Horizon` of a replica that is being copied from defeating later local writes.

    Returns whether the floor has risen, which is durable after `Store.commit_log`. Raises StorageError.
    """
    with Locked(store.keyspace):
        store.errors.check_usable()
        return log_basis_floor(store.keyspace, source)


def keys_of(bytes body not None, size_t limit):
    """The first `limit` keys of which a batch of states has something. Raises ProtocolError when it is malformed."""
    cdef Reader r = reader_of(slice_of(<const uint8_t*>body, len(body)))
    cdef Slice state
    cdef Change change
    keys = {}
    while reader_left(&r) and len(keys) < limit:
        state = get_slice(&r)
        if r.failed or change_parse(state, &change) < 0:
            raise ProtocolError("malformed states: one of them can't be decoded")
        keys[change.key.data[1 : change.key.size]] = None  # a large state comes in parts
    return list(keys)


def lacks_earlier_parts(Store store not None, bytes body not None):
    """Whether a batch of states begins with a part whose predecessors are not here."""
    cdef Reader r = reader_of(slice_of(<const uint8_t*>body, len(body)))
    cdef Slice first = get_slice(&r)
    return not r.failed and _is_out_of_turn(store, position_of(first.data[: first.size]))


def check_part_follows(store not None, bytes state not None):
    """Raise ProtocolError for such a part. For senders that send in order, and may resume where a hello has said."""
    if _is_out_of_turn(store, at := position_of(state)):
        raise ProtocolError(f"part {at.number} of a key state has arrived without the parts before it")


cdef bint _is_out_of_turn(store, at) except -1:
    return at is not None and at.number > 0 and at.number > store.unfinished_transfers().get(at.name, 0)


def join_in_steps(Store store not None):
    """From now on, `Store.apply_batch` and `Store.apply_in_order` return a `Joining` for a large state."""
    store.receiver.joins.in_steps = True


cdef uint64_t _newest_of(Slice states, uint64_t origin) except? 0:
    """The newest timestamp of `origin` in the contexts of well-formed states."""
    cdef Reader r = reader_of(states)
    cdef Change change
    cdef uint64_t newest = 0
    while reader_left(&r):
        change_parse(get_slice(&r), &change)
        if change.parts.size and change.parts.data[0] == PART_HEAD:
            newest = max(newest, <uint64_t>context_of(&change).get(origin, 0))
    return newest


cdef bint _brings_news(Store store, const uint8_t* data, size_t size) except -1:
    """Whether a whole, valid state has updates of its key that aren't in here. Needs the lock."""
    cdef Change change
    cdef Reader parts
    cdef Part part
    cdef size_t i
    if store.keyspace.horizon.top.size:
        # A context that reaches behind it doesn't tell: a late write may have met a delete on one side only.
        return True
    change_parse(slice_of(data, size), &change)
    parts = reader_of(change.parts)
    part_next(&parts, &part)
    check(head_decode(&store.keyspace.theirs, part.value))
    store._check(store.keyspace.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1)))
    for i in range(store.keyspace.theirs.size):
        if store.keyspace.key_context(store.keyspace.theirs.rows[i].origin) < store.keyspace.theirs.rows[i].context:
            return True
    return False


def join_state_batch(
    Store store not None, bytes body not None, size_t count, scope not None, bint in_steps=False, bint recorded=False
):
    """Join `count` states of keys or parts of states, as in a batch of states; durable after `Store.commit_log`.

    What is held already is neither joined nor logged again. `scope`: whatever no other conversation has, to tell its
    parts of states by. Returns (how many states brought news, the keys, with space bytes, whose parts are complete,
    the `Fences.refusal` of each user key whose state was kept out). With `in_steps`, it may return a `Joining` instead.
    `recorded`: the states are committed. While the store is recording, those that came whole become a state record.
    Raises ProtocolError (malformed, or with updates of this store's own that it never made) and
    ClockDriftError; nothing was joined then.
    """
    cdef const uint8_t* data = <const uint8_t*>body
    cdef size_t size = len(body)
    cdef uint64_t newest = 0
    cdef int status
    cdef size_t joined = 0
    cdef Reader r
    cdef const uint8_t* at
    cdef Slice state
    cdef Change change
    refusals = {}
    with nogil:
        status = validate_batch(True, data, size, count, &newest)
    if status < 0:
        raise ProtocolError("malformed states: one of them can't be decoded; nothing of them was joined")
    with Locked(store.keyspace):
        store.errors.check_usable()
        if _newest_of(slice_of(data, size), store.keyspace.own_origin) > store.keyspace.last_timestamp():
            raise ProtocolError(
                f"the states have updates of this store's own origin {store.origin:#018x} which it never made: "
                "two stores share an origin (was the directory copied while open?); nothing of them was joined"
            )
        if store.clock.observe(newest) < 0:
            raise ClockDriftError(
                f"the states have a timestamp {(newest >> 16) - store.clock.now_ms()} ms ahead of this node's clock; "
                f"max_clock_drift is {store.clock.max_drift_ms} ms: set the sender's clock right"
            )
        # Parts of a state that is large come in several messages of one conversation.
        waiting = dict(store.receiver.staging.parts.waiting)
        whole = store.receiver.staging.take_parts(scope, data, size, False)
        sweeps, news = [], []
        if in_steps and (others := set_aside_sweeps(store.receiver.joins, slice_of(data, size), sweeps)) is not None:
            data, size = <bytes>others, len(others)
        for key, each in whole + sweeps:
            state = spooled_slice(each)
            if _brings_news(store, state.data, state.size):
                news.append((key, each))
        if in_steps and (joining := store.receiver.joins.unready([each for _, each in news])) is not None:
            store.receiver.staging.parts.waiting = waiting  # the last part comes again
            return joining
        r = reader_of(slice_of(data, size))
        fences = store.keyspace.fences
        recorded = recorded and store.receiver.records
        record = []
        while reader_left(&r):
            at = r.at
            state = get_slice(&r)
            change_parse(state, &change)
            if not is_part(&change) and _brings_news(store, state.data, state.size):
                joined += 1
                if recorded and (fences is None or not fences.refusal(slice_bytes(state))):
                    record.append(slice_bytes(state))
                elif refusal := store.receiver.join_states(at, r.at - at, []):
                    refusals[change.key.data[1 : change.key.size]] = refusal
        if record:
            record_repair(store.receiver, record)
        for key, each in news:
            if refusal := store.receiver.join_states(NULL, 0, [(key, each)]):
                refusals[key[1:]] = refusal
            joined += 1
        return joined, {key for key, _ in whole}, refusals
