"""The table of a GROUPBY, and what its numeric reducers do for each row."""

cimport cython

from everwrite.server.search.values cimport as_number, fill_row, size_of

from msgspec.msgpack import encode as encode_key

from everwrite.server.search.values import TIE_BREAK

__all__ = ["Groups", "merge_moments", "moments_of", "number_of"]


def number_of(bytes name, dict row not None):
    """A property as a number, or None."""
    return as_number(row.get(name))


def moments_of(bytes name, dict row not None):
    """The count, the sum and the sum of squared deviations of a property in one row; None if it is no number."""
    return None if (number := as_number(row.get(name))) is None else (1, number, 0.0)


cdef tuple _merged_moments(tuple one, Py_ssize_t other_count, double other_total, double other_squares):
    cdef Py_ssize_t count
    cdef double total, squares
    count, total, squares = one
    cdef double gap = other_total / other_count - total / count
    squares += other_squares + gap * gap * count * other_count / (count + other_count)
    return count + other_count, total + other_total, squares


def merge_moments(one, other):
    """Merge two results of `moments_of`, by the pairwise formula that avoids cancellation."""
    count, total, squares = other
    return _merged_moments(tuple(one), count, total, squares)


@cython.final
cdef class Groups:
    """The groups so far. `states` has the state of each of the `reducers`, by the values of the properties `names`."""

    cdef readonly dict states
    cdef list names, aliases, reducers, lifts
    cdef list averaged      # for each reducer whose state is from `moments_of`, its property; None for the others

    def __cinit__(self, list names not None, dict reducers not None):
        self.states, self.names, self.aliases, self.reducers = {}, names, list(reducers), list(reducers.values())
        self.lifts = [each.lift for each in self.reducers]
        self.averaged = [each.names[0] if each.merge is merge_moments else None for each in self.reducers]

    def add(self, list rows not None):
        """Reduce rows. Returns by about how many bytes the table has grown."""
        cdef Py_ssize_t growth = 0
        for row in rows:
            growth += self._add_row(row)
        return growth

    def add_columns(self, dict columns not None, Py_ssize_t count):
        """As `add` for the arguments of `rows_from`, without building the rows."""
        cdef Py_ssize_t at, growth = 0
        cdef dict row = {}
        for at in range(count):
            fill_row(row, columns, at)
            growth += self._add_row(row)
        return growth

    cdef Py_ssize_t _add_row(self, dict row) except -1:
        cdef Py_ssize_t at, growth = 0
        cdef tuple key = (row.get(self.names[0]),) if len(self.names) == 1 else tuple([row.get(x) for x in self.names])
        cdef list states = self.states.get(key)
        if states is None:
            return self.merge(key, [lift(row) for lift in self.lifts])
        for at in range(len(states)):
            if self.averaged[at] is None or states[at] is None:
                growth += self._merge_state(states, at, self.lifts[at](row))
            elif (number := as_number(row.get(self.averaged[at]))) is not None:
                states[at] = _merged_moments(tuple(states[at]), 1, number, 0)
        return growth

    cpdef Py_ssize_t merge(self, tuple key, list others) except -1:
        """As `add`, for an item of other `states`."""
        cdef list states = self.states.setdefault(key, others)
        cdef Py_ssize_t at, growth = 0
        if states is others:
            return size_of(key) + size_of(others)
        for at in range(len(states)):
            growth += self._merge_state(states, at, others[at])
        return growth

    cdef Py_ssize_t _merge_state(self, list states, Py_ssize_t at, other) except -1:
        reducer, state = self.reducers[at], states[at]
        if other is None:
            return 0
        if state is None:
            states[at] = other
            return size_of(other) - size_of(None)
        cdef Py_ssize_t before = len(state) if reducer.grows else -1
        states[at] = reducer.merge(state, other)
        return size_of(other) - size_of(None) if 0 <= before < len(states[at]) else 0

    def rows(self, list items not None):
        """The results for some items of `states`."""
        cdef list rows = []
        cdef list results = [each.result for each in self.reducers], states
        cdef dict row
        cdef Py_ssize_t at
        for key, states in items:
            row = {self.names[at]: key[at] for at in range(len(self.names))}
            for at in range(len(results)):
                row[self.aliases[at]] = self.reducers[at].empty if states[at] is None else results[at](states[at])
            row[TIE_BREAK] = encode_key(key)
            rows.append(row)
        return rows
