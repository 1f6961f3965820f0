"""The resolver worker as a process."""

import subprocess
import sys

import msgspec
import pytest

from everwrite.server.requests.conflicts.resolver_worker import FRAME, Answer, Question
from everwrite.server.requests.conflicts.resolvers import MEMORY_BYTES


@pytest.mark.parametrize(
    "package",
    [
        "everwrite.server",
        "everwrite.server.services",
        "everwrite.server.conflicts",
        "everwrite.server.requests.conflicts",
    ],
)
def test_the_worker_starts_by_the_name_of_every_release(package: str) -> None:
    """A node that was started before an upgrade of the package launches the worker by its old name."""
    question = msgspec.msgpack.encode(Question("json:dumps", []))
    finished = subprocess.run(
        [sys.executable, "-W", "error", "-m", f"{package}.resolver_worker", str(MEMORY_BYTES)],
        input=FRAME.pack(len(question)) + question,
        stdout=subprocess.PIPE,
        timeout=60,
        check=True,
    )
    assert msgspec.msgpack.decode(finished.stdout[FRAME.size :], type=Answer).value is not None
