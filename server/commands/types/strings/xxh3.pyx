"""XXH3; see xxh3.pxd. The constants and offsets are those of the xxHash specification."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.util.coding cimport Slice, load_u32, load_u64
from everwrite.util.hashing cimport ew_fold_product

cdef extern from *:
    uint64_t _reversed_bytes "__builtin_bswap64"(uint64_t value) noexcept nogil

cdef enum:
    STRIPE_BYTES = 64
    STRIPES_PER_BLOCK = 16

cdef bytes XXH_SECRET_BYTES = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
    "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
    "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)
cdef const uint8_t* XXH_SECRET = XXH_SECRET_BYTES
cdef uint64_t PRIME32_1 = 0x9E3779B1, PRIME32_2 = 0x85EBCA77, PRIME32_3 = 0xC2B2AE3D
cdef uint64_t PRIME64_1 = 0x9E3779B185EBCA87, PRIME64_2 = 0xC2B2AE3D27D4EB4F, PRIME64_3 = 0x165667B19E3779F9
cdef uint64_t PRIME64_4 = 0x85EBCA77C2B2AE63, PRIME64_5 = 0x27D4EB2F165667C5
cdef uint64_t PRIME_MIX_1 = 0x165667919E3779F9, PRIME_MIX_2 = 0x9FB21C651E98DF25


cdef inline uint64_t _secret_pair(size_t at) noexcept nogil:
    return load_u64(XXH_SECRET + at) ^ load_u64(XXH_SECRET + at + 8)


cdef inline uint64_t _mix_16(const uint8_t* data, size_t at) noexcept nogil:
    return ew_fold_product(
        load_u64(data) ^ load_u64(XXH_SECRET + at), load_u64(data + 8) ^ load_u64(XXH_SECRET + at + 8)
    )


cdef inline uint64_t _avalanche(uint64_t value) noexcept nogil:
    value = (value ^ value >> 37) * PRIME_MIX_1
    return value ^ value >> 32


cdef uint64_t _hash_to_3(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t value = _secret_pair(56)
    if size:
        value = data[size - 1] | size << 8 | <uint64_t>data[0] << 16 | <uint64_t>data[size >> 1] << 24
        value ^= load_u32(XXH_SECRET) ^ load_u32(XXH_SECRET + 4)
    value = (value ^ value >> 33) * PRIME64_2
    value = (value ^ value >> 29) * PRIME64_3
    return value ^ value >> 32


cdef uint64_t _hash_to_8(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t value = (<uint64_t>load_u32(data) << 32 | load_u32(data + size - 4)) ^ _secret_pair(8)
    value = (value ^ (value << 49 | value >> 15) ^ (value << 24 | value >> 40)) * PRIME_MIX_2
    value = (value ^ ((value >> 35) + size)) * PRIME_MIX_2
    return value ^ value >> 28


cdef uint64_t _hash_to_16(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t low = load_u64(data) ^ _secret_pair(24), high = load_u64(data + size - 8) ^ _secret_pair(40)
    return _avalanche(size + _reversed_bytes(low) + high + ew_fold_product(low, high))


cdef uint64_t _hash_to_128(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t value = size * PRIME64_1
    cdef size_t i
    for i in range((size + 31) // 32):
        value += _mix_16(data + 16 * i, 32 * i) + _mix_16(data + size - 16 * (i + 1), 32 * i + 16)
    return _avalanche(value)


cdef uint64_t _hash_to_240(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t value = size * PRIME64_1
    cdef size_t i
    for i in range(8):
        value += _mix_16(data + 16 * i, 16 * i)
    value = _avalanche(value)
    for i in range(8, size // 16):
        value += _mix_16(data + 16 * i, 16 * (i - 8) + 3)
    return _avalanche(value + _mix_16(data + size - 16, 119))


cdef inline void _absorb_stripe(uint64_t* lanes, const uint8_t* stripe, size_t at) noexcept nogil:
    cdef uint64_t word, keyed
    cdef size_t i
    for i in range(8):
        word = load_u64(stripe + 8 * i)
        keyed = word ^ load_u64(XXH_SECRET + at + 8 * i)
        lanes[i ^ 1] += word
        lanes[i] += (keyed << 32 >> 32) * (keyed >> 32)


cdef uint64_t _hash_long(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t lanes[8]
    cdef uint64_t value = size * PRIME64_1
    cdef size_t stripe, i
    lanes[:] = [PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1]
    for stripe in range((size - 1) // STRIPE_BYTES):
        _absorb_stripe(lanes, data + stripe * STRIPE_BYTES, 8 * (stripe % STRIPES_PER_BLOCK))
        if (stripe + 1) % STRIPES_PER_BLOCK == 0:
            for i in range(8):
                lanes[i] = (lanes[i] ^ lanes[i] >> 47 ^ load_u64(XXH_SECRET + 128 + 8 * i)) * PRIME32_1
    _absorb_stripe(lanes, data + size - STRIPE_BYTES, 121)
    for i in range(8):
        lanes[i] ^= load_u64(XXH_SECRET + 11 + 8 * i)
    for i in range(4):
        value += ew_fold_product(lanes[2 * i], lanes[2 * i + 1])
    return _avalanche(value)


cdef uint64_t xxh3(Slice data) noexcept nogil:
    if data.size <= 3:
        return _hash_to_3(data.data, data.size)
    if data.size <= 8:
        return _hash_to_8(data.data, data.size)
    if data.size <= 16:
        return _hash_to_16(data.data, data.size)
    if data.size <= 128:
        return _hash_to_128(data.data, data.size)
    return _hash_to_240(data.data, data.size) if data.size <= 240 else _hash_long(data.data, data.size)
