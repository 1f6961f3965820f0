"""The phi accrual failure detector; see failure_detector.pyx."""

cimport cython


@cython.final
cdef class FailureDetector:
    cdef double _last, _traffic_at, _suspected_at
    cdef double _mean, _deviation, _deviations, _deviation_min, _sum, _squares
    cdef bint _held_up
    cdef object _intervals

    cpdef void held_up(self, double now) noexcept
    cpdef void traffic(self, double now) noexcept
    cdef double _threshold_at(self) noexcept
