"""Runs of fingerprints; see fingerprints.pxd."""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memset

from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, get_u8, get_varint, load_u64, put_u8, put_varint, reader_left, reader_of,
    slice_of, store_u64,
)
from everwrite.util.status cimport Status


cdef extern from *:
    int _lowest_bit "__builtin_ctzll"(uint64_t x) noexcept nogil
    int _zeros_above "__builtin_clzll"(uint64_t x) noexcept nogil

cdef enum:
    WINDOW_BITS = 56        # one unaligned load gives so many at any bit offset


cdef inline uint64_t _low_mask(size_t width) noexcept nogil:
    return (1ULL << width) - 1


cdef inline size_t _ones_in(uint64_t word) noexcept nogil:
    # The builtin is a library call unless the build targets a newer CPU.
    word -= word >> 1 & 0x5555555555555555ULL
    word = (word & 0x3333333333333333ULL) + (word >> 2 & 0x3333333333333333ULL)
    return ((word + (word >> 4)) & 0x0f0f0f0f0f0f0f0fULL) * 0x0101010101010101ULL >> 56


cdef inline uint64_t _window_at(Slice bits, size_t offset, size_t width) noexcept nogil:
    """Up to WINDOW_BITS bits."""
    cdef size_t i, start = offset >> 3
    cdef uint64_t word = 0
    if start + 8 <= bits.size:
        word = load_u64(bits.data + start)
    else:
        for i in range(start, bits.size):
            word |= <uint64_t>bits.data[i] << 8 * (i - start)
    return word >> (offset & 7) & _low_mask(width)


cdef inline uint64_t _low_part(const FingerprintRun* run, size_t index) noexcept nogil:
    cdef size_t offset = run.high_bits + index * run.low_width
    if run.low_width <= WINDOW_BITS:
        return _window_at(run.bits, offset, run.low_width)
    return _window_at(run.bits, offset, 32) | _window_at(run.bits, offset + 32, run.low_width - 32) << 32


cdef inline uint64_t _high_window(const FingerprintRun* run, size_t offset) noexcept nogil:
    return _window_at(run.bits, offset, min(<size_t>WINDOW_BITS, run.high_bits - offset))


cdef inline size_t _lay_out_run(FingerprintRun* run) noexcept nogil:
    """Derive the other lengths from `width` and `count`. Returns the bytes of `bits`."""
    cdef int high_width = 64 - _zeros_above(run.count - 1) if run.count > 1 else 0
    run.low_width = run.width - high_width
    run.high_bits = run.count + _low_mask(high_width)
    return (run.high_bits + run.count * run.low_width + 7) >> 3


cdef bint fingerprints_open(Slice value, FingerprintRun* run) noexcept nogil:
    cdef Reader r
    if value.size > 2 and value.data[1] < 128:      # nearly every run; an add opens each of its block several times
        run.width, run.count, run.bits = value.data[0], value.data[1], slice_of(value.data + 2, value.size - 2)
    else:
        r = reader_of(value)
        run.width = get_u8(&r)
        run.count = get_varint(&r)
        run.bits = slice_of(r.at, 0 if r.failed else reader_left(&r))
    run.repeats, run.width = run.width >= RUN_REPEATS, run.width & (RUN_REPEATS - 1)
    if not WIDTH_MIN <= run.width <= WIDTH_MAX or not 0 < run.count <= <size_t>RUN_COUNT_MAX:
        return False
    return run.count <= 1ULL << run.width and _lay_out_run(run) == run.bits.size


cdef bint fingerprints_have(const FingerprintRun* run, uint64_t fingerprint) noexcept nogil:
    # The fingerprints with the high part h are the ones that follow the h-th zero.
    cdef size_t high = fingerprint >> run.low_width
    cdef size_t zeros_left = high, offset = 0, zero_count
    cdef uint64_t zeros, low = fingerprint & _low_mask(run.low_width)
    while zeros_left and offset < run.high_bits:
        zeros = _window_at(run.bits, offset, WINDOW_BITS) ^ _low_mask(WINDOW_BITS)
        zero_count = _ones_in(zeros)
        if zero_count < zeros_left:
            zeros_left -= zero_count
            offset += WINDOW_BITS
            continue
        while zeros_left > 1:
            zeros &= zeros - 1
            zeros_left -= 1
        offset += _lowest_bit(zeros) + 1
        break
    while offset < run.high_bits and offset - high < run.count and run.bits.data[offset >> 3] >> (offset & 7) & 1:
        if _low_part(run, offset - high) == low:
            return True
        offset += 1
    return False


cdef size_t fingerprints_decode(const FingerprintRun* run, uint64_t* into) noexcept nogil:
    cdef size_t offset = 0, count = 0
    cdef uint64_t ones, high
    while offset < run.high_bits:
        ones = _high_window(run, offset)
        while ones and count < run.count:
            high = offset + _lowest_bit(ones) - count
            into[count] = (high << run.low_width | _low_part(run, count)) & _low_mask(run.width)
            count += 1
            ones &= ones - 1
        offset += WINDOW_BITS
    return count


cdef inline void _set_window(uint8_t* bits, size_t offset, uint64_t value) noexcept nogil:
    store_u64(bits + (offset >> 3), load_u64(bits + (offset >> 3)) | value << (offset & 7))


cdef int fingerprints_encode(
    const uint64_t* fingerprints, size_t count, int width, bint repeats, Buffer* into
) noexcept nogil:
    cdef FingerprintRun run
    cdef size_t i, offset
    cdef uint64_t low
    run.width, run.count = width, count
    cdef size_t size = _lay_out_run(&run)
    cdef uint8_t first = <uint8_t>(width | RUN_REPEATS if repeats else width)
    # The last window reaches beyond the run.
    if put_u8(into, first) or put_varint(into, count) or buffer_reserve(into, size + 8) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* bits = into.data + into.size
    memset(bits, 0, size + 8)
    for i in range(count):
        offset = (fingerprints[i] >> run.low_width) + i
        bits[offset >> 3] |= 1 << (offset & 7)
        offset, low = run.high_bits + i * run.low_width, fingerprints[i] & _low_mask(run.low_width)
        _set_window(bits, offset, low & _low_mask(WINDOW_BITS))
        if run.low_width > WINDOW_BITS:
            _set_window(bits, offset + WINDOW_BITS, low >> WINDOW_BITS)
    into.size += size
    return Status.OK
