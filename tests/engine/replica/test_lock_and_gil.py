"""A thread that has the GIL must not block on a lock whose holder may be waiting for the GIL."""

import subprocess
import sys

import pytest

from tests.support import ROOT

# A process of its own, because the deadlock stops every Python thread.
PROGRAM = """
import faulthandler, sys, threading, time
from everwrite.api.database import open_database
from everwrite.bindings.committed_view import CommittedView
from everwrite.replica.repair.read_repair import Conversation

faulthandler.dump_traceback_later(30, exit=True)
sys.setswitchinterval(1e-5)
with open_database("source", durability="os") as source, open_database("db") as db:
    done = threading.Event()

    def take_snapshots():
        while not done.is_set():
            db.snapshot().close()

    thread = threading.Thread(target=take_snapshots, daemon=True)
    thread.start()
    view = CommittedView(db, b"")
    for number in range(300):
        source[b"k"] = b"%d" % number
        # Appends without a commit, so that the view has to write the log out.
        db.join_piece(source.answer(db.question([b"k"])), Conversation())
        time.sleep(1e-4)
        view.state_before(b"\\2k", source.origin, 0)
    done.set()
    thread.join()
    view.close()
    print(db[b"k"].decode())
"""
FINALIZERS = """
import faulthandler, gc, threading
from tests.support.native import MemoryFiles
from everwrite.wal.recovery import open_log

faulthandler.dump_traceback_later(30, exit=True)
writer = open_log(MemoryFiles(), "/wal", 1, replay_from=0).writer

class Garbage:
    def __del__(self):
        thread = threading.Thread(target=writer.segments)
        thread.start()
        thread.join()

kept = []
for threshold in range(1, 20):
    kept.append([[] for _ in range(100)])  # empties the free list
    gc.collect(0)
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    gc.set_threshold(threshold)
    segments = writer.segments()
    gc.set_threshold(700)
gc.collect()
print(len(segments))
"""


def output_of(program, folder):
    done = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, check=False)
    return done.stdout, done.stderr


def test_no_finalizer_runs_under_the_lock_of_the_log():
    assert output_of(FINALIZERS, ROOT) == ("1\n", "")


@pytest.mark.slow
def test_a_committed_view_advances_while_another_thread_uses_the_store(tmp_path):
    assert output_of(PROGRAM, tmp_path) == ("299\n", "")
