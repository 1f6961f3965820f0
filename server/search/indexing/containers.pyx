"""Containers for millions of items, which the interpreter would otherwise rehash or traverse in one step."""

cimport cython

cdef extern from "Python.h":
    void PyObject_GC_UnTrack(void* op)

__all__ = ["SplitDict", "untracked_list"]

cdef enum:
    DICT_PARTS = 64
    UNSPLIT_ITEMS_MAX = 4096


cdef _untracked(items):
    PyObject_GC_UnTrack(<void*>items)
    return items


cpdef list untracked_list():
    """A list that the garbage collector ignores. Its items must not refer back to it."""
    return _untracked([])


@cython.final
@cython.no_gc
cdef class SplitDict:
    """A mapping from bytes, in `parts` that grow separately. An absent key gives None. It is untracked too."""

    def __cinit__(self):
        self.parts = _untracked([_untracked({})])

    def __len__(self):
        return sum(map(len, self.parts))

    def __setitem__(self, key, value):
        cdef dict part = self._part(key)
        part[key] = value
        if len(part) > UNSPLIT_ITEMS_MAX and len(self.parts) == 1:
            self.parts[:] = [_untracked({}) for _ in range(DICT_PARTS)]
            for key, value in part.items():
                self._part(key)[key] = value

    cdef dict _part(self, key):
        # A dict uses the low bits.
        return self.parts[<size_t>hash(key) >> 40 & (len(self.parts) - 1)]

    cpdef get(self, key):
        """The value of a key."""
        return self._part(key).get(key)

    cpdef pop(self, key):
        """Remove a key, and return its value."""
        return self._part(key).pop(key, None)
