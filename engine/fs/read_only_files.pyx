"""The operating system's files, for a process that must not change them."""

from libc.errno cimport EROFS

from everwrite.fs.files cimport OpenMode, PosixFiles, set_errno
from everwrite.util.status cimport Status, fault_io


cdef class ReadOnlyFiles(PosixFiles):
    """Refuses to create, write and rename. Removals and syncs are left to the files' owner, and do nothing."""

    cdef int open(self, const char* path, int mode) noexcept nogil:
        if mode == OpenMode.OPEN_READ:
            return PosixFiles.open(self, path, mode)
        set_errno(EROFS)
        return fault_io(path, "opening a file for writing")

    cdef int rename(self, const char* source, const char* target) noexcept nogil:
        set_errno(EROFS)
        return fault_io(source, "renaming a file")

    cdef int unlink(self, const char* path) noexcept nogil:
        return Status.OK

    cdef int sync_dir(self, const char* path) noexcept nogil:
        return Status.OK

    def mkdir(self, path):
        """Do nothing: reading from a missing directory fails by itself."""
