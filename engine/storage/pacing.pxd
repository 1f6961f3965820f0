"""Makes a flush or a compaction give way to the map's readers and writers; see docs/internals/compaction.md.

A job sleeps only while others use the map, so it never keeps waiting an event loop that waits for it.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.storage.lsm_files cimport LsmFiles


cdef struct Pace:
    void* lsm                           # borrowed
    bint may_sleep                      # False while there is a backlog
    int64_t rest_factor                 # it gives away at most so many times the time that it has worked
    uint64_t lead_factor                # it sleeps only while it has done so many times the bytes put since it began
    uint64_t put_before
    uint64_t done_bytes, checked_bytes
    uint64_t uses, used_ns              # the map's counters, and when they last changed
    uint64_t resumed_ns
    int64_t credit_ns                   # time that it may still give away


cdef Pace flush_pace(LsmFiles lsm, bint backlog) noexcept
cdef Pace compaction_pace(LsmFiles lsm, bint backlog) noexcept
# Account for an entry of so many bytes, and rest if that is due. Returns whether it has time to sync often.
cdef bint pace_entry(Pace* pace, size_t size) noexcept nogil
