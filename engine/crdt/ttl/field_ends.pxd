"""The marks with which a field's element tells the increments of an ended lifetime from those of a new one.

An increment of an expired field resets the totals that its store has seen. The marks deal with the others. Each is a
row that only has a floor, so it is joined and kept by deletes as any other floor. Its origin never writes:

- The *cut* has origin 0, and the timestamp at which the field has expired as its floor. It hides older totals.
- A *run* has incarnation 0 of a store as its origin, and the expiry time that the store knew as its floor's total. It
  spares the store's totals that began before it, if that time is after the cut.

Release 0.6 has written marks with the origin of a run, but without its fraction. They have no effect.
"""

from libc.stdint cimport UINT64_MAX, int64_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Element, Row, row_live, rows_find

cdef enum:
    FIELD_CUT_ORIGIN = 0
    FIELD_RUN_FRACTION = 1

cdef extern from *:
    # A total that creates its field counts from this number instead of 0, so its floor dates the creation.
    const int64_t FIELD_CREATED "((int64_t)1 << 62)"


cdef inline uint64_t field_run_origin(uint64_t origin) noexcept nogil:
    return origin >> 16 << 16


cdef inline bint is_field_end(uint64_t row_origin) noexcept nogil:
    """Whether a row of an element is a mark. Its origin and floor then name no update."""
    return row_origin == field_run_origin(row_origin)


cdef inline int64_t field_run_deadline(const Element* field, const Row* row) noexcept nogil:
    """The expiry time that the run of a total has; 0: there is no run."""
    cdef const Row* run = rows_find(field.rows, field.row_count, field_run_origin(row.origin))
    return run.floor_total if run != NULL and run.floor_fraction and run.floor > row.floor else 0


cdef inline Dot field_birth(const Element* field, bint newest) noexcept nogil:
    """The newest write of the field's value or, without one, the oldest or newest increment that created it."""
    cdef Dot birth = field.dots[field.size - 1].dot if field.size else Dot(0, 0)
    cdef const Row* row
    cdef size_t i
    for i in range(0 if field.size else field.row_count):
        row = &field.rows[i]
        if row_live(row) and row.floor_total == FIELD_CREATED:
            if birth.timestamp == 0 or (row.floor >= birth.timestamp) == newest:
                birth = Dot(row.origin, row.floor + 1)
    return birth


cdef inline void hide_ended_increments(Element* field) noexcept nogil:
    """Derive `is_hidden` of the rows. Increments of a value that has survived the end belong to that value."""
    if field.row_count == 0 or field.rows[0].origin != FIELD_CUT_ORIGIN:
        return
    cdef uint64_t cut = field.rows[0].floor, written = UINT64_MAX
    cdef Row* row
    cdef size_t i
    for i in range(field.size):
        written = min(written, field.dots[i].dot.timestamp)
    for i in range(field.row_count):
        row = &field.rows[i]
        row.is_hidden = row.floor < row.counter < min(cut, written) and (
            field_run_deadline(field, row) <= <int64_t>(cut >> 16)
        )
