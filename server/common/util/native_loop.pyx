"""Runs native services from trio, and lets them wait for their next events without returning to it.

A turn of trio's loop costs as much as several requests, and a replicated write needs four wake-ups. So after a service
has had work, the loop waits for all services itself, until trio has a runnable task, I/O or a deadline.

Trio looks for I/O only after it has run all runnable tasks, and periodic tasks wake together. So the loop also serves
between the steps of tasks: a request waits for one step, not for the whole turn.
"""

cimport cython
from libc.math cimport INFINITY
from libc.stdint cimport int64_t
from posix cimport fcntl, unistd

from everwrite.server.common.util.poller cimport POLLIN, pollfd, ppoll, timespec
from everwrite.server.common.util.stalls cimport Stalls
from everwrite.util.threads cimport ew_monotonic_ns

import gc

import trio

__all__ = ["NativeLoop"]


cdef enum:
    SERVICES_MAX = 4
    STAY_NS_MAX = 500_000_000
    # How long trio may be kept waiting while it cannot be told whether it has I/O.
    DOUBT_NS = 2_000_000
    # How long tasks run before the services get in between, so that short steps still hand them work in batches.
    TASKS_NS_MIN = 200_000

# How often a service that is paused is tried again.
PAUSE_SECONDS = 0.005


cdef class Service:
    """Native work that a descriptor announces; see native_loop.pxd. Its stalls are listed under `activity`."""

    activity = "native service"

    cdef int serve(self) except -1:
        return Served.SERVED_LITTLE


@cython.final
cdef class _Runnable:
    """A trio instrument that times the steps of tasks, counts those that wait for one, and serves between them."""

    cdef Py_ssize_t count
    cdef NativeLoop loop

    def __cinit__(self, NativeLoop loop):
        self.loop = loop

    def task_scheduled(self, _task):
        self.count += 1

    def before_task_step(self, _task):
        self.count -= self.count > 0
        self.loop._stalls.begin_step()

    def after_task_step(self, task):
        self.loop._stalls.end_step(task)
        if self.count:
            self.loop._serve_between_steps()


cdef tuple _trio_internals():
    """The descriptor that is readable while trio has I/O, and a function that gives its next deadline.

    (-1, None) if this release of trio hides them elsewhere.
    """
    try:
        runner = trio.lowlevel.current_task()._runner
        return runner.io_manager._epoll.fileno(), runner.deadlines.next_deadline
    except AttributeError:
        return -1, None


@cython.final
cdef class NativeLoop:
    """The services of one node. While any runs, the long steps of the whole loop are recorded in `stalls`.

    `trio_poller` is -1 while none runs, and where the loop cannot wait by itself.
    """

    cdef list _services
    cdef _Runnable _runnable
    cdef Stalls _stalls
    cdef object _next_deadline, _clock
    cdef int64_t _tasks_until_ns        # monotonic; no service is served between steps before it
    cdef dict _scopes                   # by service, the cancel scope of its task
    cdef dict _failures                 # by service, what it has raised between steps; it is not served again
    cdef readonly int trio_poller

    def __cinit__(self, Stalls stalls=None):
        self._stalls = stalls or Stalls()
        self._services, self._runnable, self.trio_poller = [], _Runnable(self), -1
        self._scopes, self._failures = {}, {}

    async def run(self, Service service not None):
        """Serve until the service's descriptor is closed, or cancellation. Raises what the service raises."""
        # The tasks that were started together with this one take their first step before any request needs them.
        await trio.lowlevel.checkpoint()
        if len(self._services) == SERVICES_MAX:
            raise ValueError(f"a loop runs at most {<int>SERVICES_MAX} services")
        if not self._services:
            self.trio_poller, self._next_deadline = _trio_internals()
            self._clock = trio.lowlevel.current_clock()
            self._runnable.count = 0
            self._stalls.schedstat = fcntl.open(b"/proc/thread-self/schedstat", fcntl.O_RDONLY | fcntl.O_CLOEXEC)
            self._stalls.begin_step()
            trio.lowlevel.add_instrument(self._runnable)
            gc.callbacks.append(self._stalls.note_collection)
        self._services.append(service)
        try:
            with trio.CancelScope() as self._scopes[service]:
                await self._follow(service)
        finally:
            self._services.remove(service)
            del self._scopes[service]
            if not self._services:
                self.trio_poller = -1
                trio.lowlevel.remove_instrument(self._runnable)
                gc.callbacks.remove(self._stalls.note_collection)
                unistd.close(self._stalls.schedstat)
                self._stalls.schedstat = -1
            if service in self._failures:
                raise self._failures.pop(service)

    async def _follow(self, Service service):
        while service.descriptor >= 0:
            try:
                await trio.lowlevel.wait_readable(service.descriptor)
            except trio.ClosedResourceError:
                return
            paused_ns = 0
            while service.descriptor >= 0 and service not in self._failures and not self._stay(service):
                service.paused = True
                paused_ns -= ew_monotonic_ns()
                await trio.sleep(PAUSE_SECONDS)
                paused_ns += ew_monotonic_ns()
            self._stalls.add("write-backlog", service, paused_ns)

    cdef bint _stay(self, Service first) except -1:
        """Serve `first`, and then all services for a while. Returns False if `first` could not be served."""
        first.paused = False
        if self._serve(first) == Served.SERVED_PAUSED:
            return False
        if self.trio_poller >= 0:
            self._serve_all(first)
        return True

    cdef inline int _serve(self, Service service) except -1:
        cdef int64_t began_ns = self._stalls.began_ns
        cdef int served = service.serve()
        self._stalls.end_step(service)
        # Tasks get at least as long as the service has taken, so that a saturated one at most doubles a turn.
        self._tasks_until_ns = self._stalls.began_ns + max(self._stalls.began_ns - began_ns, <int64_t>TASKS_NS_MIN)
        return served

    cdef void _watch_services(self, pollfd* watched) noexcept:
        cdef Py_ssize_t i
        cdef Service service
        for i in range(len(self._services)):
            service = self._services[i]
            watched[i] = pollfd(-1 if service.paused else service.descriptor, POLLIN, 0)

    cdef _serve_between_steps(self):
        """Serve each service that has work, once."""
        cdef pollfd watched[SERVICES_MAX]
        cdef timespec timeout = timespec(0, 0)
        cdef Py_ssize_t i, count = len(self._services)
        cdef Service service
        if self._stalls.began_ns < self._tasks_until_ns:
            return
        self._watch_services(watched)
        if ppoll(watched, count, &timeout, NULL) <= 0:
            return
        for i in range(count):
            service = self._services[i]
            if watched[i].revents & POLLIN and service.descriptor >= 0:
                try:
                    self._serve(service)
                except BaseException as error:
                    # Trio would only log an instrument's error, so the service's task raises it.
                    service.paused, self._failures[service] = True, error
                    self._scopes[service].cancel()

    cdef _serve_all(self, Service first):
        cdef pollfd watched[SERVICES_MAX + 1]
        cdef timespec timeout
        cdef Py_ssize_t i, count = len(self._services)
        cdef int64_t now, doubt_ns = 0, until = 0, end = ew_monotonic_ns() + STAY_NS_MAX
        cdef double deadline, planned = -INFINITY, seconds
        cdef int ready
        cdef bint armed
        while self._runnable.count == 0 and first.descriptor >= 0:
            # A callback can move a deadline without waking a task.
            if (deadline := self._next_deadline()) != planned:
                planned, seconds = deadline, self._clock.deadline_to_sleep_time(deadline)
                until = min(end, <int64_t>ew_monotonic_ns() + <int64_t>(min(max(seconds, 0.0), 1.0) * 1e9))
            self._watch_services(watched)
            watched[count] = pollfd(self.trio_poller, POLLIN, 0)
            if (now := <int64_t>ew_monotonic_ns()) >= until:
                return
            timeout = timespec(0, until - now)
            with nogil:
                ready = ppoll(watched, count + 1, &timeout, NULL)
                self._stalls.begin_step()   # so that it includes the wait for the GIL
            if ready <= 0:
                return
            # The other services' tasks wait in trio, so that their descriptors make its poller readable too.
            armed = False
            for i in range(count):
                armed |= watched[i].revents != 0 and self._services[i] is not first
            if not watched[count].revents:
                doubt_ns = 0
            elif not armed:
                return
            elif doubt_ns == 0:
                doubt_ns = ew_monotonic_ns()
            for i in range(count):
                if watched[i].revents and self._serve(self._services[i]) == Served.SERVED_PAUSED:
                    return
                # Just after another service has been served, its descriptor is least likely to be the reason.
                if watched[i].revents and self._services[i] is not first and 0 < doubt_ns < now - DOUBT_NS:
                    timeout, doubt_ns = timespec(0, 0), 0
                    if ppoll(&watched[count], 1, &timeout, NULL):
                        return
