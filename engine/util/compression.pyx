"""zstd frames, bounded in size before anything is allocated for them.

The wheels of `zstandard` export the zstd library's functions from the extension `_cffi`. Their addresses are looked up
once, so that nothing is linked against and no header is needed. The package's Python interface would make flushes and
compactions wait for the GIL at every block.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t
from posix.dlfcn cimport RTLD_NOW, dlerror, dlopen, dlsym

import os
from importlib.machinery import PathFinder
from importlib.util import find_spec

from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_reserve
from everwrite.util.status cimport Status, check

# The declarations are those of zstd.h, section "Explicit context", stable since zstd 1.0.
ctypedef void* (*Create)() noexcept nogil
ctypedef size_t (*Free)(void* context) noexcept nogil
ctypedef size_t (*Bound)(size_t size) noexcept nogil
ctypedef unsigned (*IsError)(size_t code) noexcept nogil
ctypedef unsigned long long (*FrameSize)(const void* source, size_t size) noexcept nogil
ctypedef size_t (*Compress)(
    void* context, void* into, size_t capacity, const void* source, size_t size, int level
) noexcept nogil
ctypedef size_t (*Decompress)(
    void* context, void* into, size_t capacity, const void* source, size_t size
) noexcept nogil


cdef struct Library:
    Create create_compressing
    Create create_decompressing
    Free free_compressing
    Free free_decompressing
    Bound bound
    IsError is_error
    FrameSize frame_size
    Compress compress
    Decompress decompress


cdef void* _address(void* library, const char* name) except NULL:
    cdef void* function = dlsym(library, name)
    if function == NULL:
        raise ImportError(os.fsdecode(dlerror()))
    return function


cdef Library _load() except *:
    # Neither the package nor ctypes is imported: both are slow to load.
    package = find_spec("zstandard")
    spec = package and PathFinder.find_spec("zstandard._cffi", package.submodule_search_locations)
    if spec is None:
        raise ImportError("zstandard is missing, or was built without its cffi backend: install one of its wheels")
    path = os.fsencode(spec.origin)
    cdef void* library = dlopen(path, RTLD_NOW)
    if library == NULL:
        raise ImportError(os.fsdecode(dlerror()))
    return Library(
        create_compressing=<Create>_address(library, "ZSTD_createCCtx"),
        create_decompressing=<Create>_address(library, "ZSTD_createDCtx"),
        free_compressing=<Free>_address(library, "ZSTD_freeCCtx"),
        free_decompressing=<Free>_address(library, "ZSTD_freeDCtx"),
        bound=<Bound>_address(library, "ZSTD_compressBound"),
        is_error=<IsError>_address(library, "ZSTD_isError"),
        frame_size=<FrameSize>_address(library, "ZSTD_getFrameContentSize"),
        compress=<Compress>_address(library, "ZSTD_compressCCtx"),
        decompress=<Decompress>_address(library, "ZSTD_decompressDCtx"),
    )


cdef Library _library = _load()


cdef class Zstd:
    """Compresses and decompresses frames."""

    def __init__(self, int level=1):
        self.level = level

    def __dealloc__(self):
        if self.compressing != NULL:
            _library.free_compressing(self.compressing)
        if self.decompressing != NULL:
            _library.free_decompressing(self.decompressing)

    cdef int compress(self, Slice raw, Buffer* into) noexcept nogil:
        cdef size_t room
        cdef size_t made
        if self.compressing == NULL:
            self.compressing = _library.create_compressing()
        room = _library.bound(raw.size)
        if self.compressing == NULL or buffer_reserve(into, room) < 0:
            return Status.ERR_MEMORY
        made = _library.compress(self.compressing, into.data + into.size, room, raw.data, raw.size, self.level)
        # With room for the worst case there is nothing left to fail but memory.
        if _library.is_error(made):
            return Status.ERR_MEMORY
        into.size += made
        return Status.OK

    cdef int decompress(self, Slice frame, uint8_t* into, size_t size) noexcept nogil:
        cdef size_t made
        if _library.frame_size(frame.data, frame.size) != size:
            return Status.ERR_DECODE
        if self.decompressing == NULL:
            self.decompressing = _library.create_decompressing()
            if self.decompressing == NULL:
                return Status.ERR_MEMORY
        made = _library.decompress(self.decompressing, into, size, frame.data, frame.size)
        return Status.OK if not _library.is_error(made) and made == size else Status.ERR_DECODE

    # ---- for tools and tests ----

    def frame(self, bytes raw not None):
        """The zstd frame of `raw`."""
        cdef Buffer made
        cdef Slice source
        cdef int status
        source.data = <const uint8_t*>PyBytes_AS_STRING(raw)
        source.size = PyBytes_GET_SIZE(raw)
        buffer_init(&made)
        try:
            with nogil:
                status = self.compress(source, &made)
            check(status)
            return (<const char*>made.data)[:made.size]
        finally:
            buffer_free(&made)

    def content(self, bytes frame not None, size_t size):
        """The `size` bytes that a frame holds. Raises `ProtocolError` when it doesn't."""
        cdef Slice source
        cdef bytes made = PyBytes_FromStringAndSize(NULL, size)
        cdef uint8_t* into = <uint8_t*>PyBytes_AS_STRING(made)
        cdef int status
        source.data = <const uint8_t*>PyBytes_AS_STRING(frame)
        source.size = PyBytes_GET_SIZE(frame)
        with nogil:
            status = self.decompress(source, into, size)
        check(status)
        return made
