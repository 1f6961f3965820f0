"""Searching files and peer traffic for a marker, also inside compressed blocks and fragmented frames."""

import re
from collections import defaultdict
from contextlib import suppress

import msgpack
import zstandard

FRAGMENT_START = b"\x93\x19"


def contains(data, marker):
    if marker in data:
        return True
    for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), data):
        with suppress(zstandard.ZstdError):
            inflater, plain, at = zstandard.ZstdDecompressor().decompressobj(), b"", frame.start()
            while not inflater.eof and at < len(data):
                plain, at = plain + inflater.decompress(data[at : at + 4096]), at + 4096
            if contains(plain, marker):
                return True
    return False


def files_with(folder, marker):
    found = []
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            found += [str(path.relative_to(folder))] * contains(path.read_bytes(), marker)
    return sorted(found)


class Frames:
    """Splits one direction of a peer connection into whole messages."""

    def __init__(self):
        self._buffer, self._lanes = bytearray(), defaultdict(Frames)

    def feed(self, data):
        self._buffer += data
        while len(self._buffer) >= (end := 4 + int.from_bytes(self._buffer[:4], "little")):
            frame = bytes(self._buffer[4:end])
            del self._buffer[:end]
            if frame.startswith(FRAGMENT_START):
                _, lane, piece = msgpack.unpackb(frame)
                yield from self._lanes[lane].feed(piece)
            else:
                yield frame
