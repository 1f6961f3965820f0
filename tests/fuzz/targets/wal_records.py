"""The records inside valid WAL frames. An input is a list of payloads: a store reports corruption, or opens."""

import struct
from contextlib import suppress

import msgpack

from everwrite.errors import CorruptionError, EverwriteError, FormatError
from everwrite.wal.recovery import open_log
from tests.fuzz.histories import NOW_MS, SCRIPTS, logged, run_script, use_keys
from tests.fuzz.structures import mutate as mutate
from tests.fuzz.structures import unpack_as
from tests.support.native import MemoryFiles
from tests.support.stores import open_store

# The kind of a record, followed by a version vector.
WORDS = [struct.pack("<BBQQ", kind, 1, 1 << 16 | 1, NOW_MS << 16) for kind in range(1, 16)]


def seeds():
    for number, (earlier, later, _) in enumerate(SCRIPTS):
        with open_store(1, now_ms=NOW_MS) as writer, open_store(2, now_ms=NOW_MS) as resynced:
            run_script(writer, number, f"{earlier}/{later}")
            for batch in writer.resync_batches({}):
                resynced.apply(batch)
            yield from (msgpack.packb(logged(store)) for store in (writer, resynced))


def check(data):
    files = MemoryFiles()
    open_store(3, now_ms=NOW_MS, files=files).close()
    writer = open_log(files, "/data/wal", 3, replay_from=0).writer
    writer.extend(unpack_as(data, list[bytes]) or [data])
    writer.close()
    try:
        store = open_store(3, now_ms=NOW_MS + 1, files=files)
    except CorruptionError, FormatError:
        return False
    with suppress(EverwriteError), store:
        recovered = store.verify().ok and store.key_count() > 0
        use_keys(store)
        list(store.changes({}))
        return recovered
    return False
