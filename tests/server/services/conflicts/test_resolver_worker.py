"""The resolver worker as a process."""

import signal
import subprocess
import sys

import msgspec
import pytest

from everwrite.server.services.conflicts.resolver_worker import FRAME, Answer, Question, read_frame
from everwrite.server.services.conflicts.resolvers import MEMORY_BYTES


@pytest.mark.slow
def test_the_worker_starts_by_the_name_of_the_previous_release() -> None:
    """A running node starts the worker by this name, also after the package was upgraded under it."""
    package = "everwrite.server.services.conflicts"
    question = msgspec.msgpack.encode(Question("json:dumps", []))
    finished = subprocess.run(
        [sys.executable, "-W", "error", "-m", f"{package}.resolver_worker", str(MEMORY_BYTES)],
        input=FRAME.pack(len(question)) + question,
        stdout=subprocess.PIPE,
        timeout=60,
        check=True,
    )
    assert msgspec.msgpack.decode(finished.stdout[FRAME.size :], type=Answer).value is not None


@pytest.mark.slow
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("sent_bytes", [None, 6])
def test_it_exits_quietly_when_its_node_is_killed(sent_bytes, unbuffered, monkeypatch):
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    question = msgspec.msgpack.encode(Question("builtins:max", []))
    command = [sys.executable, "-m", Question.__module__, str(MEMORY_BYTES)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as worker:
        worker.stdout.close()
        _, errors = worker.communicate((FRAME.pack(len(question)) + question)[:sent_bytes])
    assert (worker.returncode, errors) == (0, b"")


@pytest.mark.slow
def test_it_answers_while_its_node_drains_after_an_interrupt():
    question = msgspec.msgpack.encode(Question("builtins:max", []))
    command = [sys.executable, "-m", Question.__module__, str(MEMORY_BYTES)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        for _ in range(2):
            worker.stdin.write(FRAME.pack(len(question)) + question)
            worker.stdin.flush()
            assert read_frame(worker.stdout) == msgspec.msgpack.encode(Answer(b""))
            worker.send_signal(signal.SIGINT)
    assert worker.returncode == 0
