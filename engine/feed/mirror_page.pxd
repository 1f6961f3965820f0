"""A page of the feed that `everwrite export` mirrors: all databases, and only current values.

A page has one event for each key that its stretch of the log names. No value is older than the read, so a consumer that
has applied the pages up to the log's end has the store's state of that moment, with whole transactions.
docs/internals/formats/export.md describes the events.

Thread safety: as `Page`.
"""

cimport cython

from everwrite.crdt.change cimport Change
from everwrite.feed.page cimport Page
from everwrite.util.coding cimport Slice


@cython.final
cdef class MirrorPage(Page):
    cdef set whole                      # the stored keys that have a "set" or "delete" event
    cdef dict updates                   # by stored key, the "update" events, which `finish` completes
    cdef dict streams                   # by stored key, the events that `finish` gives a summary
    cdef bint ranges                    # of `Selection`

    cdef int finish(self) except -1

    cdef bint _add_ranges(self, const Change* change, bytes stored) except -1
    cdef int _add_named(self, int kind, const Change* change, event) except -1
    cdef int _put_named(self, int kind, Slice name, event) except -1
