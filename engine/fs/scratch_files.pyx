"""Files in memory, for scratch stores; see scratch_files.pxd."""

from libc.errno cimport EEXIST, ENOENT
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcpy

cimport cython

import os
from functools import lru_cache

from everwrite.errors import LockedError, StorageError

from everwrite.fs.files cimport Files, OpenMode, set_errno
from everwrite.util.status cimport Status, fault_io

# Of the same few names, at each listing and sync of a folder.
_normal = lru_cache(1024)(os.path.normpath)
_dirname = lru_cache(1024)(os.path.dirname)


cdef bytes normal_path(path):
    return _normal(os.fsencode(path))


cdef bytes folder_of(bytes path):
    return _dirname(path) or b"."


cdef int _no_such_name(const char* path, const char* doing) noexcept nogil:
    set_errno(ENOENT)
    return fault_io(path, doing)


cdef int _extend_to(bytearray content, uint64_t size) noexcept:
    try:
        content.resize(max(size, len(content)))
    except MemoryError:
        return Status.ERR_MEMORY
    return Status.OK


class _ScratchLock:
    def __init__(self, locks, path):
        self._locks = locks
        self._path = path

    def release(self):
        """Give the lock back; once more is fine."""
        if self._locks.get(self._path) is self:
            del self._locks[self._path]


@cython.no_gc
cdef class ScratchFiles(Files):
    """A file system whose files are bytearrays. Thread safety: every call takes the GIL."""

    def __cinit__(self):
        self._names = {}
        self._folders = {b"/", b"."}
        self._locks = {}
        self._handles = {}

    cdef _set_names(self, bytes folder, dict changes):
        for name, content in changes.items():
            if content is None:
                self._names.pop(name, None)
            else:
                self._names[name] = content

    cdef int open(self, const char* path, int mode) noexcept with gil:
        name = normal_path(<bytes>path)
        if name not in self._names:
            if mode == OpenMode.OPEN_READ or folder_of(name) not in self._folders:
                return _no_such_name(path, "opening a file")
            self._set_names(folder_of(name), {name: bytearray()})
        elif mode == OpenMode.OPEN_FRESH:
            self._names[name].clear()
        self._last_handle += 1
        self._handles[self._last_handle] = self._names[name]
        return self._last_handle

    cdef int close(self, int handle) noexcept with gil:
        del self._handles[handle]
        return Status.OK

    cdef int64_t read(self, int handle, uint64_t offset, void* data, size_t size) noexcept with gil:
        cdef bytearray content = self._handles[handle]
        if offset >= <uint64_t>len(content):
            return 0
        size = min(size, len(content) - offset)
        memcpy(data, <const char*>content + offset, size)
        return size

    cdef int write(self, int handle, uint64_t offset, const void* data, size_t size) noexcept with gil:
        cdef bytearray content = self._handles[handle]
        if _extend_to(content, offset + size) < 0:
            return Status.ERR_MEMORY
        memcpy(<char*>content + offset, data, size)
        return Status.OK

    cdef int sync(self, int handle) noexcept nogil:
        return Status.OK

    cdef int truncate(self, int handle, uint64_t size) noexcept with gil:
        del self._handles[handle][size:]
        return _extend_to(self._handles[handle], size)

    cdef int allocate(self, int handle, uint64_t size) noexcept with gil:
        return _extend_to(self._handles[handle], size)

    cdef int64_t size(self, int handle) noexcept with gil:
        return len(self._handles[handle])

    cdef int rename(self, const char* source, const char* target) noexcept with gil:
        old, new = normal_path(<bytes>source), normal_path(<bytes>target)
        if old not in self._names or folder_of(new) not in self._folders:
            return _no_such_name(source, "renaming a file")
        if old != new:
            self._set_names(folder_of(new), {old: None, new: self._names[old]})
        return Status.OK

    cdef int unlink(self, const char* path) noexcept with gil:
        name = normal_path(<bytes>path)
        if name not in self._names:
            return _no_such_name(path, "removing a file")
        self._set_names(folder_of(name), {name: None})
        return Status.OK

    cdef int sync_dir(self, const char* path) noexcept with gil:
        if normal_path(<bytes>path) not in self._folders:
            return _no_such_name(path, "syncing a directory")
        return Status.OK

    def listdir(self, path):
        folder = normal_path(path)
        if folder not in self._folders:
            raise StorageError(ENOENT, f"listing a directory: {os.strerror(ENOENT)}", os.fsdecode(folder))
        inside = {name for name in [*self._names, *self._folders] if folder_of(name) == folder and name != folder}
        return sorted(os.fsdecode(os.path.basename(name)) for name in inside)

    def mkdir(self, path):
        folder = normal_path(path)
        while folder not in self._folders:
            if folder in self._names:
                raise StorageError(EEXIST, "making a directory: a file of this name exists", os.fsdecode(folder))
            self._folders.add(folder)
            folder = folder_of(folder)

    def exists(self, path):
        name = normal_path(path)
        return name in self._names or name in self._folders

    def lock(self, path):
        name = normal_path(path)
        if name in self._locks:
            raise LockedError(
                f"{os.fsdecode(name)}: in use by process {os.getpid()}; close the store there first, "
                "or open another directory"
            )
        self._locks[name] = _ScratchLock(self._locks, name)
        return self._locks[name]
