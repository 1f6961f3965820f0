"""A thread that has the GIL must not block on the store's lock, whose holder may be waiting for the GIL."""

import subprocess
import sys

# A process of its own, because the deadlock stops every Python thread.
PROGRAM = """
import faulthandler, sys, threading, time
import everwrite
from everwrite.bindings.committed_view import CommittedView
from everwrite.replica.read_repair import Conversation

faulthandler.dump_traceback_later(30, exit=True)
sys.setswitchinterval(1e-5)
with everwrite.open("source", durability="os") as source, everwrite.open("db") as db:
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


def test_a_committed_view_advances_while_another_thread_uses_the_store(tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("299\n", "")
