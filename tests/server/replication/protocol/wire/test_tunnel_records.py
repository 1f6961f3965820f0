"""The records that carry a peer connection through Kafka."""

import pytest

from everwrite.errors import PeerError
from everwrite.server.replication.protocol.wire.tunnel_records import (
    CHUNK_BYTES,
    Kind,
    NodeName,
    Record,
    Sequencer,
    decode_record,
)

ID = bytes(range(16))


def test_the_layout_is_the_documented_one():
    sequencer = Sequencer(ID)
    assert sequencer.encode(Kind.OPEN, b"us/us-0") == b"\x01\x01" + ID + bytes(8) + b"us/us-0"
    assert sequencer.encode(Kind.CLOSE) == b"\x01\x03" + ID + b"\x01" + bytes(7)
    assert decode_record(sequencer.encode(Kind.DATA, bytes(CHUNK_BYTES))) == (Kind.DATA, ID, 2, bytes(CHUNK_BYTES))


@pytest.mark.parametrize(
    "data",
    [b"", b"\x01\x02" + bytes(23), b"\x02\x02" + bytes(24), b"\x01\x00" + bytes(24), b"\x01\x04" + bytes(24),
     b"\x01\x02" + bytes(24 + CHUNK_BYTES + 1)],
    ids=["empty", "short", "version", "kind 0", "kind 4", "long"],
)  # fmt: skip
def test_malformed_records_are_rejected(data):
    with pytest.raises(PeerError):
        decode_record(data)


@pytest.mark.parametrize("payload", [b"", b"us", b"us/", b"us/a/b", b"us/a.b", b"us/a\n", b"\xff/a"])
def test_a_caller_needs_a_valid_name(payload):
    with pytest.raises(PeerError):
        NodeName.decode(payload)


def test_duplicates_are_skipped_and_gaps_are_errors():
    sequencer = Sequencer(ID)
    assert [sequencer.accept(Record(Kind.DATA, ID, n, b"")) for n in (0, 1, 0, 1, 2)] == [
        True,
        True,
        False,
        False,
        True,
    ]
    with pytest.raises(PeerError, match="expected record 3, got 4"):
        sequencer.accept(Record(Kind.DATA, ID, 4, b""))
