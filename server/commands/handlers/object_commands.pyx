"""OBJECT ENCODING, REFCOUNT and FREQ, which answer as a Redis with default settings would."""

from libc.stdint cimport int64_t, uint64_t
from libc.string cimport strcmp, strlen

from everwrite.crdt.state cimport KIND_MAP, KIND_SEQUENCE, KIND_SET, KIND_SORTED_SET, KIND_STREAM
from everwrite.keys.collections cimport op_cardinality
from everwrite.keys.generic cimport op_type
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.types.strings.strings cimport op_get
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_commands cimport type_name_of
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits
from everwrite.server.commands.resp.replies cimport reply_count, reply_status
from everwrite.server.commands.resp.resp cimport reply_bulk, reply_error, reply_integer, reply_null
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer

cdef enum:
    # Redis's default thresholds for its compact encodings.
    EMBEDDED_BYTES_MAX = 44
    LISTPACK_ENTRIES_MAX = 128
    LISTPACK_FIELDS_MAX = 512
    LISTPACK_VALUE_BYTES_MAX = 64
    LISTPACK_LIST_BYTES_MAX = 8192
    INTSET_ENTRIES_MAX = 512
    # Of a listpack, and of a short item in it.
    LISTPACK_HEADER_BYTES = 7
    LISTPACK_ITEM_BYTES = 2


cdef struct Compactness:
    bint packs                 # fits a listpack
    bint integers              # fits an intset


cdef int _measure_compactness(Keyspace keys, Slice key, int kind, Compactness* fits) noexcept nogil:
    cdef Elements* it
    cdef Slice name, value
    cdef int64_t number, count = 0
    cdef uint64_t list_bytes = LISTPACK_HEADER_BYTES
    cdef int status = op_cardinality(keys, key, kind, &count)
    if kind == KIND_SEQUENCE:
        fits.packs = LISTPACK_HEADER_BYTES + LISTPACK_ITEM_BYTES * count <= LISTPACK_LIST_BYTES_MAX
    else:
        fits.packs = count <= (LISTPACK_FIELDS_MAX if kind == KIND_MAP else LISTPACK_ENTRIES_MAX)
    fits.integers = kind == KIND_SET and count <= INTSET_ENTRIES_MAX
    if status < 0 or not (fits.packs or fits.integers):
        return status
    status = elements_open(keys, key, kind, &it)
    while status > 0 and (fits.packs or fits.integers):
        status = elements_next(keys, it, &name, &value)
        if status <= 0:
            break
        if kind == KIND_SEQUENCE:
            list_bytes += value.size + LISTPACK_ITEM_BYTES
            fits.packs = list_bytes <= LISTPACK_LIST_BYTES_MAX
        elif name.size > LISTPACK_VALUE_BYTES_MAX or (kind == KIND_MAP and value.size > LISTPACK_VALUE_BYTES_MAX):
            fits.packs = False
        fits.integers = fits.integers and parse_integer(name, &number)
    elements_close(keys, it)
    return status


cdef int _find_encoding(Keyspace keys, Slice key, int kind, const char** encoding) noexcept nogil:
    cdef Compactness fits
    cdef Slice value
    cdef int64_t number
    cdef int status = 0
    encoding[0] = b"raw"
    if kind == KIND_STREAM:
        encoding[0] = b"stream"
    elif kind == KIND_SEQUENCE or kind == KIND_SET or kind == KIND_SORTED_SET or kind == KIND_MAP:
        status = _measure_compactness(keys, key, kind, &fits)
        if fits.integers:
            encoding[0] = b"intset"
        elif fits.packs:
            encoding[0] = b"listpack"
        elif kind == KIND_SEQUENCE:
            encoding[0] = b"quicklist"
        elif kind == KIND_SORTED_SET:
            encoding[0] = b"skiplist"
        else:
            encoding[0] = b"hashtable"
    elif strcmp(type_name_of(kind), b"string") == 0 and op_get(keys, key, &value) > 0:
        if parse_integer(value, &number):
            encoding[0] = b"int"
        elif value.size <= EMBEDDED_BYTES_MAX:
            encoding[0] = b"embstr"
    return status


cdef void run_object_encoding(Store store, Call* call) noexcept nogil:
    cdef const char* encoding = NULL
    cdef int status = op_type(store.keyspace, call.args[2])
    if status > 0:
        status = _find_encoding(store.keyspace, call.args[2], status, &encoding)
    if status < 0:
        reply_status(call.reply, status)
    elif encoding == NULL:
        reply_null(call.reply)
    else:
        reply_bulk(call.reply, slice_of(encoding, strlen(encoding)))


cdef void run_object_refcount(Store store, Call* call) noexcept nogil:
    cdef int kind = op_type(store.keyspace, call.args[2])
    if kind:
        reply_count(call.reply, kind, 1)
    else:
        reply_null(call.reply)


cdef void run_object_freq(Store store, Call* call) noexcept nogil:
    cdef int kind = op_type(store.keyspace, call.args[2])
    cdef int counter = (<MemoryLimits>call.memory).frequency(call.args[2]) if call.memory != NULL else -1
    if kind < 0:
        reply_status(call.reply, kind)
    elif kind and counter >= 0:
        reply_integer(call.reply, counter)
    elif kind:
        reply_error(
            call.reply,
            b"ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when "
            b"switching between policies at runtime LRU and LFU data will take some time to adjust.",
        )
    else:
        reply_null(call.reply)
