"""The frontend as a service of the native loop."""

cimport cython

from everwrite.server.util.native_loop cimport Served, Service

from everwrite.server.reactor.frontend import TICK_MORE, TICK_WROTE

__all__ = ["Ticker"]

cdef int _more = TICK_MORE, _wrote = TICK_WROTE


@cython.final
cdef class Ticker(Service):
    """Ticks a frontend; see `serve_frontend` for the callbacks."""

    cdef object _frontend, _tick, _on_write, _on_wait, _crowded
    cdef bint _told_wait                # since the loop last returned to trio

    def __init__(self, frontend, on_write, on_wait, apart, crowded):
        self._frontend, self._on_write, self._on_wait, self._crowded = frontend, on_write, on_wait, crowded
        self._tick = apart(frontend.tick)
        self.descriptor = frontend.fileno()

    cdef int serve(self) except -1:
        cdef int state
        if self._crowded():
            return Served.SERVED_PAUSED
        state = self._tick()
        if state & _wrote:
            self._on_write()
        if not self._told_wait and self._frontend.waiting:
            self._told_wait = True
            self._on_wait()
        self.descriptor, self.timer_ns = self._frontend.fileno(), self._frontend.timer_ns
        if state & _more:
            self._frontend.wake_up()
        return Served.SERVED_REQUESTS

    cdef int leave(self) except -1:
        self._told_wait = False
        if self.timer_ns != self.awaited_ns and self.descriptor >= 0:
            self._frontend.wake_up()
        return 0
