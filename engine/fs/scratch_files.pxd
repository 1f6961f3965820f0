"""Files in memory, for scratch stores. `MemoryFiles` in tests/support/native adds crashes and faults."""

cimport cython

from everwrite.fs.files cimport Files


# Destructors close handles, so the garbage collector must not empty this object's dicts first.
@cython.no_gc
cdef class ScratchFiles(Files):
    cdef dict _names            # path -> content
    cdef set _folders
    cdef dict _locks            # path -> _ScratchLock
    cdef dict _handles          # handle -> content
    cdef int _last_handle

    # Change names in `folder` in one step: path -> content, or None to remove the name.
    cdef _set_names(self, bytes folder, dict changes)


cdef bytes normal_path(path)
cdef bytes folder_of(bytes path)
