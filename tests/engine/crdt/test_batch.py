"""The envelope of a batch, against the msgpack library."""

from __future__ import annotations

import random

import msgpack
import pytest
import zstandard

from everwrite.crdt.batch import CHANGES, CLAIM, MAX_BATCH_BODY, STATES, decode_batch, encode_batch
from everwrite.errors import EverwriteError, FormatError, ProtocolError, TooLargeError
from everwrite.util.checksum import checksum

NUMBERS = [0, 127, 128, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32, (1 << 64) - 1]
FRAME = zstandard.compress(b"body")
FIELDS = {
    "version": 1, "kind": CHANGES, "spans": [[7, 1, 2]], "count": 1, "size": 4, "frame": FRAME, "resync": 0, "index": 0,
}  # fmt: skip


def sealed(packed):
    return packed + checksum(packed).to_bytes(4, "little")


def forged(**fields):
    return sealed(msgpack.packb(list((FIELDS | fields).values())))


@pytest.mark.sample(default=10)
@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize("size", [0, 243, 244, 65_523, 65_524, 600_000])
@pytest.mark.parametrize("span_count", [0, 15, 16, 65_535, 65_536])
def test_the_envelope_is_what_msgpack_writes(span_count, size, compress):
    generator = random.Random(span_count + size)
    spans = [(generator.choice(NUMBERS), *sorted(generator.choices(NUMBERS, k=2))) for _ in range(min(span_count, 99))]
    spans += [(1, 2, 3)] * (span_count - len(spans))
    count, resync, index = generator.choices(NUMBERS, k=3)
    body = b"\xff" * (size // 2) + generator.randbytes(size - size // 2)
    data = encode_batch(CHANGES, spans, count, body, resync=resync, index=index, compress=compress)
    frame = msgpack.unpackb(data[:-4])[5]
    assert data == sealed(msgpack.packb([3, CHANGES, spans, count, size, frame, resync, index]))
    assert zstandard.decompress(frame) == body
    batch = decode_batch(data)
    assert (batch.kind, batch.count, batch.resync, batch.index, batch.body) == (CHANGES, count, resync, index, body)
    assert batch.spans == tuple(spans)


def test_longer_forms_than_necessary_are_read():
    head = b"\xdd\0\0\0\x08" + b"\xd0\x01" + b"\xcd\0\x01" + b"\xdc\0\x01" + b"\x93\xd3" + bytes(7) + b"\x07\x01\x02"
    body = b"\x01\x04\xc6" + len(FRAME).to_bytes(4, "big") + FRAME
    batch = decode_batch(sealed(head + body + b"\xd1\x7f\xff\0"))
    assert (batch.spans, batch.body, batch.resync) == (((7, 1, 2),), b"body", 32_767)


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize("value", [-1, -200, -(1 << 63), None, True, 1.0, "1", {}, [[1, 2]], [[1, 2, 3, 4]], [1]])
def test_a_field_of_another_type_is_refused(field, value):
    with pytest.raises(ProtocolError, match="malformed batch"):
        decode_batch(forged(**{field: value}))


@pytest.mark.parametrize(
    ("data", "error", "cause"),
    [
        (forged(version=0), ProtocolError, "format version 0"),
        (sealed(msgpack.packb([4, "anything"])), FormatError, "version 4"),
        (forged(kind=6), ProtocolError, "kind 6"),
        (forged(ninth=0), ProtocolError, "9 fields"),
        (forged(spans=[[7, 2, 1]]), ProtocolError, "span 0"),
        (forged(spans=[[7, 1, 2]] * 65_537), ProtocolError, "the spans"),
        (forged(kind=STATES), ProtocolError, "spans beside states"),
        (forged(kind=CLAIM), ProtocolError, "no version vector"),
        (forged(size=5), ProtocolError, "announced size"),
        (forged(frame=FRAME[:-1]), ProtocolError, "can't be decompressed"),
        (forged(size=MAX_BATCH_BODY + 1), TooLargeError, "the limit is"),
        (sealed(forged()[:-4] + b"\0"), ProtocolError, "type or length"),
    ],
    ids=range(12),
)
def test_a_refusal_names_its_cause(data, error, cause):
    with pytest.raises(error, match=cause):
        decode_batch(data)


def test_a_damaged_envelope_with_a_right_checksum_is_refused_or_read_as_msgpack_reads_it():
    packed, generator, accepted = forged()[:-4], random.Random(1), 0
    for cut in range(len(packed)):
        with pytest.raises(ProtocolError):
            decode_batch(sealed(packed[:cut]))
    for _ in range(5000):
        damaged = bytearray(packed)
        damaged[generator.randrange(len(packed))] = generator.randrange(256)
        try:
            batch = decode_batch(sealed(bytes(damaged)))
        except EverwriteError:
            continue
        accepted += 1
        _, kind, spans, count, _, frame, resync, index = msgpack.unpackb(damaged, use_list=False)
        assert (batch.kind, batch.spans, batch.count, batch.resync, batch.index) == (kind, spans, count, resync, index)
        assert batch.body == zstandard.decompress(frame)
    assert accepted > 100


def test_a_body_is_not_mistaken_for_the_last_one():
    bodies = [b"a" * 100, b"a" * 100, b"b" * 100, b"", b"b" * 100, b"c" * 600_000, b"c" * 600_000, b"b" * 100]
    assert [decode_batch(encode_batch(STATES, [], 1, body)).body for body in bodies] == bodies
