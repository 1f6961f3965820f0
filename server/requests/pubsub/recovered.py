"""Messages of committed commands whose leader has failed, which the client's node publishes in its place. Sans-I/O.

The leader may have sent them already, or may still do so after a pause. Each node delivers the copy that comes first.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec

from everwrite.server.requests.pubsub.topics import CHANNEL, REGIONAL, REGIONAL_SHARD, SHARD, Interest, Publication

__all__ = ["Duplicates", "decode_record", "encode_record"]

RECORD_BYTES_MAX: Final = 1 << 20
REMEMBERED: Final = 4096  # messages per process
PROCESSES_MAX: Final = 128
_KINDS: Final = frozenset((CHANNEL, SHARD, REGIONAL, REGIONAL_SHARD))
_RECORD: Final = msgspec.msgpack.Decoder(list[Publication])


def encode_record(messages: Sequence[Publication], region: Interest) -> bytes:
    """Those of a command's messages that have subscribers in the region; empty if none has, or they are too large."""
    wanted = [each for each in messages if each[0] in _KINDS and region.receivers(each[0], each[1])]
    size = sum(len(channel) + len(payload) for _, channel, payload in wanted)
    return msgspec.msgpack.encode(wanted) if wanted and size <= RECORD_BYTES_MAX else b""


def decode_record(record: bytes) -> list[Publication]:
    """The inverse of `encode_record`. A malformed record has no messages."""
    try:
        return [each for each in _RECORD.decode(record) if each[0] in _KINDS]
    except msgspec.DecodeError:
        return []


class Duplicates:
    """Remembers the hashes of the last messages of each process of the region, by its origin."""

    def __init__(self) -> None:
        self._memory: dict[int, tuple[deque[int], deque[int]]] = {}  # those that it sent, and those sent in its place

    def sent_by(self, origin: int, messages: list[Publication]) -> list[Publication]:
        """Those of a process's own messages that have not been recovered before."""
        sent, recovered = self._of(origin)
        sent.extend([hash(each) for each in messages if each[0] in _KINDS])
        return _without(messages, recovered) if recovered else messages

    def recovered_for(self, origin: int, messages: list[Publication]) -> list[Publication]:
        """Those of the recovered messages of a process that it has not sent itself."""
        sent, recovered = self._of(origin)
        messages = _without(messages, sent)
        recovered.extend(map(hash, messages))
        return messages

    def _of(self, origin: int) -> tuple[deque[int], deque[int]]:
        found = self._memory.pop(origin, None) or (deque(maxlen=REMEMBERED), deque(maxlen=REMEMBERED))
        self._memory[origin] = found
        if len(self._memory) > PROCESSES_MAX:
            del self._memory[next(iter(self._memory))]
        return found


def _without(messages: list[Publication], hashes: deque[int]) -> list[Publication]:
    """Each of `hashes` cancels one message."""
    kept = []
    for message in messages:
        try:
            hashes.remove(hash(message))
        except ValueError:
            kept.append(message)
    return kept
