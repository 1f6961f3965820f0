"""The frontend as a service of the native loop."""

cimport cython

from everwrite.server.common.util.native_loop cimport Served, Service

__all__ = ["Ticker"]


@cython.final
cdef class Ticker(Service):
    """Ticks a frontend; see `serve_frontend` for the callbacks."""

    activity = "commands"

    cdef object _frontend, _serve, _crowded

    def __init__(self, frontend, apart, crowded):
        self._frontend, self._serve, self._crowded = frontend, apart(frontend.serve), crowded
        self.descriptor = frontend.fileno()

    cdef int serve(self) except -1:
        cdef bint crowded = self._crowded()
        if crowded:
            self._frontend.expire()
        else:
            self._serve()
        self.descriptor = self._frontend.fileno()
        return Served.SERVED_PAUSED if crowded else Served.SERVED_REQUESTS
