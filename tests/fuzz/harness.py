"""What several targets run their inputs in."""

import itertools
import logging
import tempfile
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

from everwrite.server.requests.reactor.frontend import Frontend
from tests.support.serving import request


@contextmanager
def no_logged_errors():
    """Fail if the block logs an error, since a server survives most exceptions."""
    seen, handler, logger = [], logging.Handler(logging.ERROR), logging.getLogger("everwrite")
    handler.emit = lambda record: seen.append(handler.format(record))
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
    assert not seen, seen[0]


@contextmanager
def scratch_directory():
    with tempfile.TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as directory:
        yield Path(directory)


class Runner:
    """Runs commands on a store, without a socket."""

    def __init__(self, store):
        self._replies, self._batches = [], itertools.count(1)
        peers = SimpleNamespace(on_served=lambda *sent: self._replies.extend(sent))
        self.frontend = Frontend(store, lambda client, args: b"-ERR not served\r\n", peers=peers)

    def run(self, commands):
        """The replies, in RESP2, to commands that are lists of words."""
        self._replies.clear()
        self.frontend.batches.serve_forward(
            1, next(self._batches), 2, 10**9, b"".join(request(*each) for each in commands)
        )
        while self.frontend.tick():
            pass
        return b"".join(each for each in self._replies if isinstance(each, bytes))


def execute(store, commands):
    runner = Runner(store)
    runner.run(commands)
    runner.frontend.close_all()
