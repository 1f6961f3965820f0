"""A store that is dropped without `close`, and its components, are freed safely."""

import gc
import os
import subprocess
import sys
import weakref

import pytest

from everwrite.api.database import open_database

SCAN_IN_A_CYCLE = """
import gc, sys
from everwrite.api.database import open_database

db = open_database(sys.argv[1], "os", background=False)
db.put_many({b"%05d" % n: b"v" * 100 for n in range(20_000)})
view = db.snapshot() if sys.argv[2] == "snapshot" else db
scan = view.scan()
next(scan)
if sys.argv[2] == "closed":
    db.close()
cycle = [db, view, scan]
if sys.argv[2] == "callback":
    db.maintenance.before_flush = cycle
else:
    cycle.append(cycle)
del db, view, scan, cycle
gc.collect()
with open_database(sys.argv[1], "os") as db:
    print(len(db))
"""

STORE_IN_A_CYCLE = """
import gc, os, sys
from everwrite.api.database import open_database
from tests.support.native import MemoryFiles

def drop_store():
    db = open_database(sys.argv[1], "os", background=False, files=MemoryFiles() if sys.argv[2] == "memory" else None)
    db[b"in a table"] = b""
    db.compact()
    db[b"in the log"] = b""
    cycle = [db]
    cycle.append(cycle)
    del db, cycle
    gc.collect()
    return len(os.listdir("/proc/self/fd"))

assert drop_store() == drop_store() == drop_store()
"""


@pytest.mark.slow
def test_a_dropped_store_is_freed_without_the_cycle_collector(tmp_path):
    def components():
        kinds = (type(each) for each in gc.get_objects())
        return sum(kind.__name__ in ("Keyspace", "WatchedLsm", "WalWriter") for kind in kinds)

    gc.collect()
    gc.disable()
    try:
        before = components()
        db = open_database(tmp_path, "os", background=False)
        db[b"key"] = b"value"
        db.compact()
        assert components() == before + 3
        reference = weakref.ref(db)
        del db
        assert reference() is None
        assert components() == before
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("of", ["store", "closed", "callback", "snapshot"])
def test_an_unfinished_scan_is_collected_in_a_cycle_with_its_store(tmp_path, of):
    # In a process of its own: the failure is a segmentation fault.
    command = [sys.executable, "-c", SCAN_IN_A_CYCLE, tmp_path, of]
    done = subprocess.run(command, env={**os.environ, "MALLOC_PERTURB_": "165"}, capture_output=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, b"20000\n"), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("files", ["disk", "memory"])
def test_a_store_that_is_collected_in_a_cycle_releases_each_file_once(tmp_path, files):
    command = [sys.executable, "-c", STORE_IN_A_CYCLE, tmp_path, files]
    done = subprocess.run(command, env={**os.environ, "MALLOC_PERTURB_": "165"}, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stderr
