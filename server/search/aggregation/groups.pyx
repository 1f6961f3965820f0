"""The table of a GROUPBY, and what its numeric reducers do for each row."""

cimport cython

from everwrite.server.search.values cimport as_number, size_of

from msgspec.msgpack import encode as encode_key

from everwrite.server.search.values import TIE_BREAK

__all__ = ["Groups", "merge_moments", "moments_of", "number_of"]


def number_of(bytes name, dict row not None):
    """A property as a number, or None."""
    return as_number(row.get(name))


def moments_of(bytes name, dict row not None):
    """The count, the sum and the sum of squared deviations of a property in one row; None if it is no number."""
    return None if (number := as_number(row.get(name))) is None else (1, number, 0.0)


@cython.cdivision(True)
def merge_moments(one, other):
    """Merge two results of `moments_of`, by the pairwise formula that avoids cancellation."""
    cdef double count, total, squares, other_count, other_total, other_squares
    count, total, squares = one
    other_count, other_total, other_squares = other
    cdef double gap = other_total / other_count - total / count
    squares += other_squares + gap * gap * count * other_count / (count + other_count)
    return one[0] + other[0], total + other_total, squares


@cython.final
cdef class Groups:
    """`states` has, by the values of the properties `names`, the state of each of the named `reducers`."""

    cdef readonly dict states
    cdef list names, aliases, reducers

    def __cinit__(self, list names not None, dict reducers not None):
        self.states, self.names, self.aliases, self.reducers = {}, names, list(reducers), list(reducers.values())

    def add(self, list rows not None):
        """Reduce rows. Returns by about how many bytes the table has grown."""
        cdef Py_ssize_t growth = 0
        cdef list lifts = [each.lift for each in self.reducers]
        cdef dict row
        for row in rows:
            growth += self.merge(tuple([row.get(name) for name in self.names]), [lift(row) for lift in lifts])
        return growth

    cpdef Py_ssize_t merge(self, tuple key, list others) except -1:
        """As `add`, for an item of other `states`."""
        cdef list states = self.states.setdefault(key, others)
        cdef Py_ssize_t at, before, growth = 0
        if states is others:
            return size_of(key) + size_of(others)
        for at in range(len(states)):
            reducer, state, other = self.reducers[at], states[at], others[at]
            if state is None:
                states[at] = other
                growth += size_of(other) - size_of(None)
            elif other is not None:
                before = len(state) if reducer.grows else -1
                states[at] = reducer.merge(state, other)
                if before >= 0 and before < len(states[at]):
                    growth += size_of(other) - size_of(None)
        return growth

    def rows(self, list items not None):
        """The results for some items of `states`."""
        cdef list rows = []
        cdef dict row
        cdef Py_ssize_t at
        for key, states in items:
            row = {self.names[at]: key[at] for at in range(len(self.names))}
            for at, reducer in enumerate(self.reducers):
                row[self.aliases[at]] = reducer.empty if states[at] is None else reducer.result(states[at])
            row[TIE_BREAK] = encode_key(key)
            rows.append(row)
        return rows
