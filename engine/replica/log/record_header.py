"""The header of a state record in the log; see state_records.pxd."""

from typing import NamedTuple

import msgpack

from everwrite.errors import CorruptionError

__all__ = ["RecordHeader"]


class RecordHeader(NamedTuple):
    """What a replica needs to know of a record, besides its marker and its states.

    Attributes:
        resync: The id of the resync that has brought the states; 0 for a repair.
        batch: The index of the batch in that resync.
        joined: How many of the resync's first batches this store has joined. A recovery restores the count from it.
        requires: The positions that a replica applies before the record, by origin.
        claim: The batch that ends the resync; empty in a record of states.
    """

    resync: int
    batch: int
    joined: int
    requires: dict[int, int]
    claim: bytes

    def encode(self) -> bytes:
        """The header as a msgpack array."""
        data: bytes = msgpack.packb(tuple(self))
        return data

    @classmethod
    def decode(cls, data: bytes) -> RecordHeader:
        """The inverse of `encode`. Raises CorruptionError."""
        try:
            return cls(*msgpack.unpackb(data, strict_map_key=False))
        except (TypeError, ValueError) as error:
            raise CorruptionError("the header of a state record in the log cannot be decoded", path="") from error
