"""A peer connection's bytes as numbered records, for a carrier that may lose, repeat or forge them. Sans-I/O.

Records only detect loss and duplicates. Their payload is the connection's TLS stream, which authenticates it.
docs/internals/protocols/kafka.md has the layout.
"""

import enum
import re
import struct
from typing import Final, NamedTuple

from everwrite.errors import PeerError
from everwrite.server.common.util.addresses import NAME_PATTERN

__all__ = ["CHUNK_BYTES", "ID_BYTES", "Kind", "NodeName", "Record", "Sequencer", "decode_record"]

VERSION: Final = 1
ID_BYTES: Final = 16
CHUNK_BYTES: Final = 256 << 10  # well below Kafka's default limit of 1 MB per record
_HEADER: Final = struct.Struct(f"<BB{ID_BYTES}sQ")


class Kind(enum.IntEnum):
    """What a record does. The payload of `OPEN` is the dialling node's name."""

    OPEN = 1
    DATA = 2
    CLOSE = 3


class NodeName(NamedTuple):
    """The address of a node in a tunnel."""

    region: str
    node: str

    def __str__(self) -> str:
        return f"{self.region}/{self.node}"

    @classmethod
    def decode(cls, payload: bytes) -> NodeName:
        """Parse `region/node`. Raises `PeerError`."""
        region, _, node = payload.decode("latin-1").partition("/")
        if not (re.match(NAME_PATTERN, region) and re.match(NAME_PATTERN, node)):
            raise PeerError("it names no valid node", cause="garbage")
        return cls(region, node)


class Record(NamedTuple):
    """One record. `sequence` counts from 0 in each direction of a connection."""

    kind: Kind
    connection: bytes
    sequence: int
    payload: bytes


def decode_record(data: bytes) -> Record:
    """Parse a record. Raises `PeerError`."""
    if not _HEADER.size <= len(data) <= _HEADER.size + CHUNK_BYTES:
        raise PeerError(f"it has {len(data)} bytes", cause="garbage")
    version, kind, connection, sequence = _HEADER.unpack_from(data)
    if version != VERSION or not Kind.OPEN <= kind <= Kind.CLOSE:
        raise PeerError(f"it has version {version} and kind {kind}", cause="garbage")
    return Record(Kind(kind), connection, sequence, data[_HEADER.size :])


class Sequencer:
    """Numbers the outgoing records of one connection, and checks the numbers of the incoming ones."""

    def __init__(self, connection: bytes) -> None:
        self.connection = connection
        self._sent = 0
        self._received = 0

    def encode(self, kind: Kind, payload: bytes = b"") -> bytes:
        """The next outgoing record, with at most CHUNK_BYTES of payload."""
        self._sent += 1
        return _HEADER.pack(VERSION, kind, self.connection, self._sent - 1) + payload

    def accept(self, record: Record) -> bool:
        """Whether this is the next incoming record; False for a duplicate. Raises `PeerError` after a gap."""
        if record.sequence > self._received:
            raise PeerError(f"expected record {self._received}, got {record.sequence}", cause="garbage")
        if record.sequence < self._received:
            return False
        self._received += 1
        return True
