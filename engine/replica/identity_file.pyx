"""The IDENTITY file; see identity_file.pxd. identity.py has its format."""

from libc.stdint cimport uint64_t

import os
import threading

from everwrite.crdt.clock cimport HybridClock
from everwrite.keys.changes.change_log cimport ClockBound
from everwrite.keys.error_state cimport NO_SPACE_FOR_IDENTITY, ErrorState

from everwrite.replica.identity import closed_identity, encode_identity

# A wall clock that steps sends every thread to write IDENTITY at once. One lock for all stores: it is rarely needed.
_identity_lock = threading.Lock()


def _reset_lock():
    # The thread that held it doesn't exist in the child of a fork.
    global _identity_lock
    _identity_lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_lock)


cdef class IdentityFile(ClockBound):
    """Keeps the persisted bound ahead of the clock, and records a clean stop."""

    def __cinit__(self, HybridClock clock not None, ErrorState errors not None):
        self.clock = clock
        self.errors = errors

    cdef int write(self, identity) except -1:
        self.identity = identity
        self.files.replace_file(self.name, encode_identity(identity))
        return 0

    # A native function that has a Python variable takes the GIL at its beginning and again at its end, whichever way it
    # goes. So what is rarely needed of Python has functions of its own.
    cdef void extend(self) noexcept with gil:
        try:
            self.errors.attempt(NO_SPACE_FOR_IDENTITY, self.extend_bound)
        except BaseException as error:
            # Native callers take no exception: the status says it, and the store keeps which it was.
            self.errors.stop_writing(error)

    def extend_bound(self):
        """Persist a bound that is `CLOCK_AHEAD_MS` ahead of the clock. Raises StorageError."""
        with _identity_lock:
            bound_ms = max(self.clock.now_ms(), self.clock.last >> 16) + CLOCK_AHEAD_MS
            if self.identity.clean or bound_ms << 16 <= self.limit:
                # `close` has had the last word, or another thread was here.
                return
            self.write(self.identity._replace(clock_bound_ms=bound_ms))
            self.limit = bound_ms << 16

    def record_placement(self, bytes placement, state):
        """Persist an encoded placement rule and its `PlacementState`. Raises StorageError."""
        with _identity_lock:
            identity = self.identity._replace(placement=placement, placement_state=state)
            # Unlike the clock's bound, a rule that could not be written must not be written later by accident.
            self.files.replace_file(self.name, encode_identity(identity))
            self.identity = identity

    def sign_off(self, uint64_t log_end, bint has_written):
        """Record a clean stop at this log position. Raises StorageError."""
        with _identity_lock:
            closed = closed_identity(self.identity, log_end=log_end, clock=self.clock.last, has_written=has_written)
            self.files.replace_file(self.name, encode_identity(closed))
            self.identity = self.identity._replace(clean=True, log_end=log_end, clock=self.clock.last)
