"""Decoding and validating a batch; see decoded_batch.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.batch cimport (
    BATCH_CLAIM, BATCH_CLAIM_RECORD, BATCH_RECORD, BATCH_SELECTED, BATCH_SELECTED_CLAIM, BATCH_STATES, Batch, Bounds,
    decode_batch,
)
from everwrite.crdt.change cimport Change, change_parse, change_validate, is_part
from everwrite.crdt.clock cimport Vector, vector_covers, vector_free, vector_init, vector_raise
from everwrite.replica.receiving.dependencies cimport is_independent
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of, slice_of
from everwrite.util.status cimport Status

from everwrite.errors import ProtocolError


@cython.final
cdef class DecodedBatch:
    """The batch `data`, which has yet to be decoded."""

    def __cinit__(self, bytes data not None):
        self.data = data
        vector_init(&self.applied)

    def __dealloc__(self):
        vector_free(&self.applied)

    cdef int decode(self) except -1:
        cdef Batch envelope = decode_batch(self.data)
        cdef Slice body = envelope.content
        cdef bint states = envelope.kind == BATCH_STATES or envelope.kind == BATCH_RECORD
        cdef int status = Status.OK
        if is_record_batch(envelope):
            if envelope.span_count == 0 or envelope.bounds[0].after == envelope.bounds[0].upto:
                raise ProtocolError("malformed batch: a state record without a marker; nothing of it was applied")
            self.requires = {span.origin: span.upto for span in envelope.spans[1:]}
            envelope.span_count = 1
        if not is_claim_batch(envelope) and envelope.kind != BATCH_CLAIM_RECORD:
            with nogil:
                status = validate_batch(states, body.data, body.size, envelope.count, &self.newest)
                if status >= 0 and not states:
                    status = _check_spans(envelope, &self.has_parts)
                if status >= 0 and not states and self.applied.size:
                    self.is_independent = is_independent(body, &self.applied)
        if status == Status.ERR_MEMORY:
            raise MemoryError("out of memory for a batch")
        if status == Status.ERR_GUARD:
            raise ProtocolError(
                "malformed batch: its changes are not those that its spans announce; nothing of it was applied"
            )
        if status < 0:
            raise ProtocolError("malformed batch: a change in it can't be decoded; nothing of it was applied")
        self.envelope = envelope
        return 0


cdef bint is_claim_batch(Batch envelope) noexcept:
    return envelope.kind == BATCH_CLAIM or envelope.kind == BATCH_SELECTED_CLAIM


cdef bint is_record_batch(Batch envelope) noexcept:
    return envelope.kind == BATCH_RECORD or envelope.kind == BATCH_CLAIM_RECORD


cdef int validate_batch(int states, const uint8_t* data, size_t size, uint64_t count, uint64_t* newest) noexcept nogil:
    cdef Reader r = reader_of(slice_of(data, size))
    cdef Reader group
    cdef Slice body
    cdef uint64_t seen = 0
    cdef int status
    while reader_left(&r):
        body = get_slice(&r)
        group = reader_of(body)
        while True:
            if not states:
                body = get_slice(&group)
            status = Status.ERR_DECODE if r.failed or group.failed else change_validate(body, states, newest)
            if status < 0:
                return status
            seen += 1
            if states or reader_left(&group) == 0:
                break
    return Status.OK if seen == count and not r.failed else Status.ERR_DECODE


cdef int _check_spans(Batch envelope, bint* has_parts) noexcept nogil:
    """ERR_GUARD unless a well-formed body has the changes that its spans announce. Notes whether it has parts."""
    cdef Vector held, upto
    cdef Bounds span
    cdef int status = Status.OK
    vector_init(&held)
    vector_init(&upto)
    for span in envelope.bounds[: envelope.span_count]:
        if vector_raise(&held, span.origin, span.after) or vector_raise(&upto, span.origin, span.upto):
            status = Status.ERR_MEMORY
    if status == Status.OK:
        status = _check_order(envelope.content, &held, &upto, envelope.kind != BATCH_SELECTED, has_parts)
    vector_free(&held)
    vector_free(&upto)
    return Status.ERR_GUARD if status == Status.ERR_DECODE else status


cdef int _check_order(Slice body, Vector* held, const Vector* upto, bint complete, bint* has_parts) noexcept nogil:
    """Whether a well-formed body holds, of each origin in its order, changes after `held` that end at `upto`.

    Unless it is `complete`, they may end before that.
    The changes of one group share their origin; parts of states stand in groups of their own.
    """
    cdef Reader r = reader_of(body)
    cdef Reader group
    cdef Change change
    cdef uint64_t origin
    cdef bint parts
    cdef bint changes
    cdef size_t i
    while reader_left(&r):
        group = reader_of(get_slice(&r))
        origin = 0
        parts = changes = False
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            if is_part(&change):
                has_parts[0] = parts = True
            else:
                changes = True
            if parts and changes:
                return Status.ERR_DECODE
            if change.dot.timestamp == 0:
                continue
            if origin and change.dot.origin != origin:
                return Status.ERR_DECODE
            origin = change.dot.origin
            if vector_covers(held, change.dot.origin, change.dot.timestamp):
                return Status.ERR_DECODE
            if not vector_covers(upto, change.dot.origin, change.dot.timestamp):
                return Status.ERR_DECODE
            if vector_raise(held, change.dot.origin, change.dot.timestamp) < 0:
                return Status.ERR_MEMORY
    for i in range(upto.size if complete else 0):
        if not vector_covers(held, upto.dots[i].origin, upto.dots[i].timestamp):
            return Status.ERR_DECODE
    return Status.OK
