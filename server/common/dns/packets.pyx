"""Replies to the queries that a name server gets by UDP, for nearly all of which nothing has to be made.

Queries are read and answered in the packet buffers. Unusual ones are left to `Zone.answer`.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcmp, memcpy, memset

cimport cython

from everwrite.server.common.dns.datagrams cimport ANSWER_BYTES_MAX, Datagrams

cdef enum:
    QUESTION_AT = 12
    # What replies are kept by: at most so long.
    KEY_BYTES_MAX = 128
    LABEL_BYTES_MAX = 63
    # Behind the name: its end, type and class, and the record of EDNS, which ends with the size of its options.
    PLAIN_BYTES = 16
    SUBNET = 8


cdef struct Question:
    const uint8_t* data
    size_t size
    size_t end                          # of the name: where its last byte is, which is 0
    const uint8_t* subnet               # the data of that option of EDNS, NULL if there is none
    size_t subnet_size
    uint8_t key[KEY_BYTES_MAX + 1]
    size_t key_size


cdef inline size_t _u16(const uint8_t* data) noexcept nogil:
    return (<size_t>data[0] << 8) | data[1]


cdef bint _find_subnet(Question* asked, size_t at) noexcept nogil:
    """Find it among the options of EDNS, which begin there. False if they can't be taken apart."""
    cdef size_t length
    while at < asked.size:
        if asked.size - at < 4:
            return False
        length = _u16(asked.data + at + 2)
        if asked.size - at - 4 < length:
            return False
        if asked.subnet == NULL and _u16(asked.data + at) == SUBNET:
            asked.subnet = asked.data + at + 4
            asked.subnet_size = length
        at += 4 + length
    return True


cdef bint _read(Question* asked) noexcept nogil:
    """Find out by what the reply is kept, without the subnet. False for what is unusual."""
    cdef const uint8_t* data = asked.data
    cdef size_t at = QUESTION_AT, rest, i
    while at < asked.size and data[at]:
        if data[at] > LABEL_BYTES_MAX:
            return False
        at += 1 + <size_t>data[at]
    if at >= asked.size or at == QUESTION_AT:
        return False
    asked.end = at
    asked.subnet = NULL
    asked.subnet_size = 0
    rest = asked.size - at
    if rest > PLAIN_BYTES:
        # One question and EDNS, whose options take all that is left.
        if memcmp(data + 4, b"\0\1\0\0\0\0\0\1", 8) != 0 or memcmp(data + at + 5, b"\0\0\x29", 3) != 0:
            return False
        if _u16(data + at + PLAIN_BYTES - 2) != rest - PLAIN_BYTES or not _find_subnet(asked, at + PLAIN_BYTES):
            return False
        rest = PLAIN_BYTES
    asked.key_size = at - 2 + rest
    if asked.key_size > KEY_BYTES_MAX:
        return False
    memcpy(asked.key, data + 2, asked.key_size)
    for i in range(QUESTION_AT - 2, at - 2):
        if c'A' <= asked.key[i] <= c'Z':
            asked.key[i] += 32
    if asked.size - at > PLAIN_BYTES:
        asked.key[asked.key_size - 2] = asked.key[asked.key_size - 1] = 0
    return True


@cython.final
cdef class PacketReplies:
    """Answers packets with replies that are kept.

    `top`: the zone's name as packets have it, without its end. `labels`: what names of the zone have before that.
    `nearest`, `subnet` and `replies`: as KeptReplies has them, which keep what they have found; `random` chooses.
    """

    cdef bytes top
    cdef frozenset labels
    cdef object nearest, subnet, replies, random

    def __init__(self, bytes top not None, frozenset labels not None, nearest, subnet, replies, random):
        self.top = top
        self.labels = labels
        self.nearest = nearest
        self.subnet = subnet
        self.replies = replies
        self.random = random

    def answer(self, Datagrams packets not None):
        """Note the answers to packets that have been received; the numbers of those that are left."""
        cdef list left = []
        cdef int number
        for number in range(packets.count):
            try:
                if not self._answer(packets, number):
                    left.append(number)
            except Exception:
                # A defect. Whoever answers those that are left meets it again, and says so.
                left.append(number)
        return left

    cdef bint _answer(self, Datagrams packets, int number) except -1:
        """Whether all is done for this packet."""
        cdef Question asked
        cdef size_t size
        cdef const uint8_t* sender
        cdef bytes reply, subnet = None
        asked.data = packets.packet(number, &asked.size)
        if asked.size == 0:
            return True
        if asked.size <= QUESTION_AT:
            return False
        if asked.data[2] & 0x80:
            # A reply: whoever answers these can be made to talk to another server, or to himself, for ever.
            return True
        if not _read(&asked):
            return False
        self._generalize(&asked)
        if asked.subnet != NULL:
            if asked.subnet_size < 4 or asked.key_size + 4 + asked.subnet_size > KEY_BYTES_MAX:
                return False
            subnet = self.subnet(asked.subnet[: asked.subnet_size])
            self._name_subnet(&asked, subnet)
        sender = packets.sender(number, &size)
        replies = self.replies(asked.key[: asked.key_size], self.nearest(sender[:size]))
        if replies is None:
            return True
        reply = replies.only_one
        if reply is None:
            reply = replies.draw(self.random)
        return self._write(packets, number, &asked, reply)

    cdef void _generalize(self, Question* asked) noexcept:
        """All names with one label before the zone's that isn't known get the same reply but for themselves."""
        cdef uint8_t* name = asked.key + QUESTION_AT - 2
        cdef size_t length = name[0], size = asked.end - QUESTION_AT
        cdef const uint8_t* top = self.top
        if size != 1 + length + <size_t>len(self.top) or memcmp(name + 1 + length, top, len(self.top)) != 0:
            return
        if name[1 : 1 + length] not in self.labels:
            memset(name + 1, c'*', length)

    cdef void _name_subnet(self, Question* asked, const uint8_t* subnet) noexcept:
        """Have the key name a subnet, which is as long as the one that the query names."""
        cdef uint8_t* at = asked.key + asked.key_size - 2
        cdef uint8_t size = <uint8_t>asked.subnet_size
        at[1] = 4 + size                # of all options; as keys are short, the first byte of each size is 0
        at[2] = at[4] = 0
        at[3] = SUBNET
        at[5] = size
        memcpy(at + 6, subnet, size)
        asked.key_size += 4 + size

    cdef bint _write(self, Datagrams packets, int number, const Question* asked, bytes reply) except -1:
        """Note a reply that was made to a query like this one, made one to this."""
        cdef size_t size = len(reply)
        cdef uint8_t* out = packets.room()
        cdef uint8_t* subnet
        if size > ANSWER_BYTES_MAX or (size != QUESTION_AT and size < asked.end + asked.subnet_size):
            return False                # it isn't for a query like this one, and never comes
        memcpy(out, <const uint8_t*>reply, size)
        memcpy(out, asked.data, 2)
        if size > QUESTION_AT:          # a refusal doesn't repeat the question
            memcpy(out + QUESTION_AT, asked.data + QUESTION_AT, asked.end - QUESTION_AT)
            if asked.subnet != NULL:    # nothing is behind it; its fourth byte says for whom the reply is right
                subnet = out + size - asked.subnet_size
                memcpy(subnet, asked.subnet, 3)
                memcpy(subnet + 4, asked.subnet + 4, asked.subnet_size - 4)
        packets.add(number, size)
        return True
