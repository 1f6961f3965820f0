"""Frames that are written ahead of their position; see staged_segment.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.checksum cimport crc32c
from everwrite.util.coding cimport Slice, slice_of, store_u32, store_u64
from everwrite.util.status cimport Status, check
from everwrite.util.threads cimport ew_raise, pthread_mutex_lock, pthread_mutex_unlock
from everwrite.wal.appender cimport WalAppender
from everwrite.wal.format cimport WAL_FRAME_BYTES, WAL_HEADER_BYTES, WAL_UNSYNCED_UNKNOWN, wal_put_header
from everwrite.wal.segment cimport Segment, segment_discard, segment_release

cdef enum:
    WITHHELD_SECTOR_BYTES = 512

cdef uint32_t CRC_POLYNOMIAL = 0x82F63B78


@cython.final
cdef class _StagedFrame:
    cdef uint64_t offset
    cdef uint32_t length, crc           # of the payload
    cdef bytes withheld                 # the start of the payload, up to the end of the header's sector


# __dealloc__ needs `wal`.
@cython.no_gc_clear
cdef class StagedSegment:
    """An empty segment for `wal`, with space reserved for `count` frames of `size` bytes of payload in all."""

    def __cinit__(self, WalAppender wal not None, uint64_t count, uint64_t size):
        cdef Segment made
        cdef int status
        self.file.handle = -1
        self.wal, self.used, self.frames = wal, WAL_HEADER_BYTES, []
        with nogil:
            status = wal._make_spare(WAL_HEADER_BYTES + count * WAL_FRAME_BYTES + size, &made, &self.number)
        check(status)
        self.file = made

    def __dealloc__(self):
        if self.wal is None or self.file.handle < 0:
            return
        with nogil:
            if self.wal._closed:
                segment_release(self.wal._files, &self.file)    # the name may be another writer's by now
            else:
                segment_discard(self.wal._files, self.wal._folder_path, self.number, &self.file)

    cdef int begin_frame(self) except -1:
        cdef _StagedFrame frame = _StagedFrame()
        frame.offset, frame.withheld = self.used, b""
        self.frames.append(frame)
        self.used += WAL_FRAME_BYTES
        return 0

    cdef int extend(self, Slice data) except -1:
        cdef _StagedFrame frame = self.frames[len(self.frames) - 1]
        cdef uint64_t last = (frame.offset + WAL_FRAME_BYTES - 1) | (WITHHELD_SECTOR_BYTES - 1)
        cdef size_t held = min(data.size, <size_t>(last + 1 - self.used)) if self.used <= last else 0
        cdef int status = Status.OK
        frame.withheld += slice_bytes(slice_of(data.data, held))
        with nogil:
            frame.crc = crc32c(frame.crc, data.data, data.size)
            if held < data.size:
                status = self.wal._files.write(self.file.handle, self.used + held, data.data + held, data.size - held)
        frame.length += data.size
        self.used += data.size
        return check(status)

    cdef int sync(self) except -1:
        cdef int status
        with nogil:
            status = self.wal._files.sync(self.file.handle)
        return check(status)

    cdef int splice(self) except -1:
        cdef WalAppender wal = self.wal
        cdef uint8_t header[WAL_HEADER_BYTES]
        cdef _StagedFrame frame
        cdef Slice data
        cdef int status
        check(wal.flush())
        # Before the first frame's header, which shares its sector.
        wal_put_header(header, wal._store_id, wal.end, wal.durable)
        check(wal._files.write(self.file.handle, 0, header, WAL_HEADER_BYTES))
        for frame in self.frames:
            start = _frame_header(frame, wal.end + frame.offset) + frame.withheld
            data = bytes_slice(start)
            check(wal._files.write(self.file.handle, frame.offset, data.data, data.size))
        with nogil:
            status = _roll_into(wal, &self.file, self.number, self.used)
        return check(status)


cdef int _roll_into(WalAppender wal, Segment* file, unsigned int number, uint64_t used) noexcept nogil:
    """Let the log take `file` in place of its spare. `file` is left with whatever the log has not taken."""
    cdef Segment former
    cdef unsigned int former_number
    cdef bint had_spare
    cdef int status
    pthread_mutex_lock(&wal._state)
    had_spare, former, former_number = wal._spare_ready, wal._spare, wal._spare_number
    wal._spare_ready, wal._spare, wal._spare_number = True, file[0], number
    pthread_mutex_unlock(&wal._state)
    if had_spare:
        segment_discard(wal._files, wal._folder_path, former_number, &former)
    wal._limit = 0
    status = wal._roll(0)
    pthread_mutex_lock(&wal._state)
    if wal._spare_ready and wal._spare_number == number:
        wal._spare_ready, wal._spare.handle, wal._spare.data = False, -1, NULL
    else:
        file.handle, file.data = -1, NULL
    if status == Status.OK:
        wal.appended_bytes += used - WAL_HEADER_BYTES
        wal.end += used - WAL_HEADER_BYTES
        ew_raise(&wal.written, wal.end)
    pthread_mutex_unlock(&wal._state)
    return status


cdef bytes _frame_header(_StagedFrame frame, uint64_t position):
    cdef uint8_t header[WAL_FRAME_BYTES]
    store_u32(header + 4, frame.length)
    store_u64(header + 8, position)
    store_u32(header + 16, WAL_UNSYNCED_UNKNOWN)
    store_u32(header, _combine_crcs(crc32c(0, header + 4, WAL_FRAME_BYTES - 4), frame.crc, frame.length))
    return header[:WAL_FRAME_BYTES]


cdef uint32_t _combine_crcs(uint32_t first, uint32_t second, uint32_t second_bytes) noexcept nogil:
    """The checksum of two concatenated parts: the first one's times x^(8 * `second_bytes`), plus the second one's."""
    cdef uint32_t power = 1 << 23       # x^8: the highest bit stands for x^0
    while second_bytes:
        if second_bytes & 1:
            first = _crc_product(first, power)
        power = _crc_product(power, power)
        second_bytes >>= 1
    return first ^ second


cdef uint32_t _crc_product(uint32_t a, uint32_t b) noexcept nogil:
    cdef uint32_t product = 0
    while a:
        if a >> 31:
            product ^= b
        a <<= 1
        b = (b >> 1) ^ CRC_POLYNOMIAL if b & 1 else b >> 1
    return product
