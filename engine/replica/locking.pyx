"""Holding a keyspace's lock in code that uses Python objects."""

cimport cython

from everwrite.keys.keyspace cimport Keyspace

__all__ = ["Locked"]


@cython.final
cdef class Locked:
    """A context manager that holds the lock. It releases the GIL only while it waits for it."""

    cdef Keyspace keys

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys

    def __enter__(self):
        self.keys.lock()

    def __exit__(self, kind, error, traceback):
        self.keys.unlock()
