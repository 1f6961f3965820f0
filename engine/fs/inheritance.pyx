"""Releases the engine's files in the child of a fork.

An inherited descriptor would keep the parent's directory lock alive, and a descriptor or mapping would keep the disk
space of a deleted file. The child replaces them with placeholders instead of closing them: their owners may still
close them later, and must not hit a file or memory that has been given the same number or address since.
"""

from libc.stdlib cimport realloc
from posix.fcntl cimport F_SETFD, FD_CLOEXEC, O_CLOEXEC, O_RDONLY, fcntl as posix_fcntl, open as posix_open
from posix.mman cimport MAP_ANONYMOUS, MAP_FIXED, MAP_PRIVATE, PROT_READ, mmap, munmap
from posix.unistd cimport close, dup2

import os

from everwrite.util.threads cimport pthread_mutex_init, pthread_mutex_lock, pthread_mutex_t, pthread_mutex_unlock

ctypedef void (*ForkHandler)() noexcept nogil

cdef extern from "<pthread.h>":
    ctypedef struct pthread_rwlock_t:
        pass
    int pthread_rwlock_init(pthread_rwlock_t* lock, const void* attributes) noexcept nogil
    int pthread_rwlock_rdlock(pthread_rwlock_t* lock) noexcept nogil
    int pthread_rwlock_wrlock(pthread_rwlock_t* lock) noexcept nogil
    int pthread_rwlock_unlock(pthread_rwlock_t* lock) noexcept nogil
    int pthread_atfork(ForkHandler prepare, ForkHandler parent, ForkHandler child) noexcept nogil


cdef struct Resource:
    int handle                         # -1 for a mapping
    const void* data                   # NULL for a descriptor
    size_t size


# Shared during a system call and its bookkeeping, exclusive during fork(): a child sees both or neither.
cdef pthread_rwlock_t fork_lock
cdef pthread_mutex_t mutex             # of the three below
cdef Resource* resources = NULL
cdef size_t count = 0
cdef size_t capacity = 0


cdef void _before_fork() noexcept nogil:
    pthread_rwlock_wrlock(&fork_lock)


cdef void _after_fork_in_parent() noexcept nogil:
    pthread_rwlock_unlock(&fork_lock)


cdef void _after_fork_in_child() noexcept nogil:
    pthread_rwlock_init(&fork_lock, NULL)


cdef void _add(int handle, const void* data, size_t size) noexcept nogil:
    global resources, count, capacity
    cdef Resource* grown
    pthread_mutex_lock(&mutex)
    if count == capacity:
        grown = <Resource*>realloc(resources, (2 * capacity + 64) * sizeof(Resource))
        if grown != NULL:
            resources = grown
            capacity = 2 * capacity + 64
    # Without memory the file stays usable, and a child inherits it.
    if count < capacity:
        resources[count] = Resource(handle, data, size)
        count += 1
    pthread_mutex_unlock(&mutex)


cdef void _remove(int handle, const void* data) noexcept nogil:
    global count
    cdef size_t i
    pthread_mutex_lock(&mutex)
    i = count
    while i:
        i -= 1
        if resources[i].handle == handle and resources[i].data == data:
            count -= 1
            resources[i] = resources[count]
            break
    pthread_mutex_unlock(&mutex)


cdef int tracked_open(const char* path, int flags) noexcept nogil:
    cdef int handle
    pthread_rwlock_rdlock(&fork_lock)
    handle = posix_open(path, flags | O_CLOEXEC, 0o640)  # the directory decides whether the group gets in
    if handle >= 0:
        _add(handle, NULL, 0)
    pthread_rwlock_unlock(&fork_lock)
    return handle


cdef int tracked_close(int handle) noexcept nogil:
    cdef int status
    pthread_rwlock_rdlock(&fork_lock)
    # First, because afterwards the number may be another thread's.
    _remove(handle, NULL)
    status = close(handle)
    pthread_rwlock_unlock(&fork_lock)
    return status


cdef void* tracked_map(Mapper mapper, int handle, size_t size, bint for_writing) noexcept nogil:
    cdef void* data
    pthread_rwlock_rdlock(&fork_lock)
    data = mapper(handle, size, for_writing)
    if data != NULL:
        _add(-1, data, size)
    pthread_rwlock_unlock(&fork_lock)
    return data


cdef void tracked_unmap(void* data, size_t size) noexcept nogil:
    pthread_rwlock_rdlock(&fork_lock)
    _remove(-1, data)
    munmap(data, size)
    pthread_rwlock_unlock(&fork_lock)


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
            posix_fcntl(resource.handle, F_SETFD, FD_CLOEXEC)
        else:
            close(resource.handle)
    count = 0
    if placeholder >= 0:
        close(placeholder)


pthread_mutex_init(&mutex, NULL)
pthread_rwlock_init(&fork_lock, NULL)
pthread_atfork(_before_fork, _after_fork_in_parent, _after_fork_in_child)
os.register_at_fork(after_in_child=_release_inherited)
