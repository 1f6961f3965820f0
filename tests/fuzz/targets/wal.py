"""WAL segments: recovery must agree with its reference model. An input is [durable position, [[start, bytes], ...]]."""

import struct

import msgpack

from everwrite.util.checksum import checksum
from tests.engine.wal.test_recovery import check_opening, folder_of, opened
from tests.fuzz import structures
from tests.reference.wal_twin import FRAME_SIZE, HEADER_SIZE, number, segment_name
from tests.support.native import MemoryFiles

INPUT = tuple[structures.Position, list[tuple[structures.Position, bytes]]]


def seeds():
    for count, synced in ((1, 0), (4, 2), (12, 3), (12, 12)):
        writer = opened(files := MemoryFiles()).writer
        for index in range(count):
            writer.extend([b"payload" * (index + 1)])
            if index < synced:
                writer.make_durable()
        writer.close()
        segments = [(int(name[:16], 16), data) for name, data in folder_of(files).items() if name.endswith(".log")]
        yield from (msgpack.packb([durable, segments]) for durable in (0, writer.end))


def with_checksums(segment):
    data, at = bytearray(segment), HEADER_SIZE
    data[at - 4 : at] = struct.pack("<I", checksum(data[: at - 4]))
    while (end := at + FRAME_SIZE + number(data[at + 4 : at + 8])) <= len(data):
        data[at : at + 4] = struct.pack("<I", checksum(data[at + 4 : end]))
        at = end
    return bytes(data)


def mutate(data, random, mutate_bytes):
    data = structures.mutate(data, random, mutate_bytes)
    if random.random() < 0.5 or not (fields := structures.unpack_as(data, INPUT)):
        return data
    return msgpack.packb([fields[0], [(start, with_checksums(segment)) for start, segment in fields[1]]])


def check(data):
    durable, segments = structures.unpack_as(data, INPUT) or (0, [(0, data)])
    folder = {segment_name(start): segment for start, segment in segments}
    return bool(folder) and check_opening(folder, 0, durable)[0] == "log"
