"""Releases the engine's files in the child of a fork.

An inherited descriptor would keep the parent's directory lock alive, and a descriptor or mapping would keep the disk
space of a deleted file. The child replaces them with placeholders instead of closing them: their owners may still
close them later, and must not hit a file or memory that has been given the same number or address since.
"""

from libc.stdlib cimport realloc
from posix.fcntl cimport F_SETFD, FD_CLOEXEC, O_RDONLY, fcntl, open as posix_open
from posix.mman cimport MAP_ANONYMOUS, MAP_FIXED, MAP_PRIVATE, PROT_READ, mmap
from posix.unistd cimport close, dup2

import os

from everwrite.util.threads cimport pthread_mutex_init, pthread_mutex_lock, pthread_mutex_t, pthread_mutex_unlock

ctypedef void (*ForkHandler)() noexcept nogil

cdef extern from "<pthread.h>":
    int pthread_atfork(ForkHandler prepare, ForkHandler parent, ForkHandler child) noexcept nogil


cdef struct Resource:
    int handle                         # -1 for a mapping
    const void* data                   # NULL for a descriptor
    size_t size


cdef pthread_mutex_t mutex
cdef Resource* resources = NULL
cdef size_t count = 0
cdef size_t capacity = 0


cdef void _lock() noexcept nogil:
    pthread_mutex_lock(&mutex)


cdef void _unlock() noexcept nogil:
    pthread_mutex_unlock(&mutex)


cdef void _add(int handle, const void* data, size_t size) noexcept nogil:
    global resources, count, capacity
    cdef Resource* grown
    _lock()
    if count == capacity:
        grown = <Resource*>realloc(resources, (2 * capacity + 64) * sizeof(Resource))
        if grown != NULL:
            resources = grown
            capacity = 2 * capacity + 64
    # Without memory the file stays usable, and a child inherits it.
    if count < capacity:
        resources[count] = Resource(handle, data, size)
        count += 1
    _unlock()


cdef void _remove(int handle, const void* data) noexcept nogil:
    global count
    cdef size_t i
    _lock()
    i = count
    while i:
        i -= 1
        if resources[i].handle == handle and resources[i].data == data:
            count -= 1
            resources[i] = resources[count]
            break
    _unlock()


cdef void track_descriptor(int handle) noexcept nogil:
    _add(handle, NULL, 0)


cdef void track_mapping(const void* data, size_t size) noexcept nogil:
    _add(-1, data, size)


cdef void untrack_descriptor(int handle) noexcept nogil:
    _remove(handle, NULL)


cdef void untrack_mapping(const void* data) noexcept nogil:
    _remove(-1, data)


def _release_inherited():
    global count
    cdef Resource* resource
    cdef size_t i
    cdef int placeholder
    if count == 0:
        return
    placeholder = posix_open(b"/dev/null", O_RDONLY)
    for i in range(count):
        resource = &resources[i]
        if resource.data != NULL:
            mmap(<void*>resource.data, resource.size, PROT_READ, MAP_FIXED | MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
        elif placeholder >= 0 and dup2(placeholder, resource.handle) >= 0:
            fcntl(resource.handle, F_SETFD, FD_CLOEXEC)
        else:
            close(resource.handle)
    count = 0
    if placeholder >= 0:
        close(placeholder)


pthread_mutex_init(&mutex, NULL)
# Held across fork(), so that the child sees a consistent registry.
pthread_atfork(_lock, _unlock, _unlock)
os.register_at_fork(after_in_child=_release_inherited)
