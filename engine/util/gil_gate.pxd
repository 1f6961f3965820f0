"""A gate in front of the GIL, for threads that a sync has called together.

Who waits for the GIL sleeps, and whoever lets it go has to wake one of them: for threads that come back from the device
at once, that took as long as their writes. Here the next one looks for a moment whether the one before is through.

It is a hint and guards nothing: who is inside may keep the GIL, or be asleep elsewhere. So one counts as inside for
`GATE_STALE_NS` at most, about as long as a write takes from Python, and nobody looks for longer than `GATE_NS`.
"""

from libc.stdint cimport uint64_t

from everwrite.util.threads cimport ew_monotonic_ns, ew_position, ew_raise

cdef extern from *:
    """
    #ifndef EW_GATE
    #define EW_GATE
    static inline int ew_gate_take(uint64_t* gate, uint64_t seen, uint64_t now) {
        return __atomic_compare_exchange_n(gate, &seen, now, 0, __ATOMIC_ACQ_REL, __ATOMIC_RELAXED);
    }

    static inline void ew_gate_pause(void) {
    #if defined(__GNUC__) && defined(__x86_64__)
        __asm__ volatile("pause");
    #elif defined(__GNUC__) && defined(__aarch64__)
        __asm__ volatile("yield");
    #endif
    }
    #endif
    """
    bint _take "ew_gate_take"(uint64_t* gate, uint64_t seen, uint64_t now) noexcept nogil
    void _pause "ew_gate_pause"() noexcept nogil


cdef enum:
    GATE_STALE_NS = 5000
    GATE_NS = 20000


cdef inline void gate_enter(uint64_t* gate) noexcept nogil:
    """Before the GIL is taken. The gate holds when somebody went in; 0: nobody is inside."""
    cdef uint64_t now = ew_monotonic_ns()
    cdef uint64_t last = now + GATE_NS
    cdef uint64_t entered
    while now < last:
        entered = ew_position(gate)
        if (entered == 0 or entered + GATE_STALE_NS < now) and _take(gate, entered, now):
            return
        _pause()
        now = ew_monotonic_ns()


cdef inline void gate_leave(uint64_t* gate) noexcept nogil:
    """After the GIL was let go."""
    ew_raise(gate, 0)
