"""A source and a target for the tests of import and export."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.importing import Options, import_file, import_server
from everwrite.server.tools.transfer.report import Report
from tests.support import eventually
from tests.support.differential import Both, decode, redis_server
from tests.support.serving import served

SOURCE_OPTIONS = ("--repl-diskless-sync-delay", "0", "--repl-backlog-size", "16mb", "--hz", "100")


def local(port):
    return Endpoint("127.0.0.1", port)


class Transfer(Both):
    """Imports from the Redis of `theirs` into the server of `ours`."""

    def __init__(self, host, redis):
        super().__init__(host, redis, 2)
        self.source, self.target = local(redis.port), local(host.port)
        self.messages = []

    def from_file(self, path, **flags):
        report = Report(self.messages.append)
        import_file(path, self.target, Options(**flags), report)
        return report

    def from_server(self, **flags):
        report = Report(self.messages.append)
        import_server(self.source, self.target, Options(**flags), report)
        return report

    @contextmanager
    def following(self, **flags):
        """Follow in a thread; yields the report once the first copy is done, and catches up at the end."""
        report, started = Report(self.messages.append), threading.Event()
        options = Options(follow=True, on_following=started.set, **flags)
        with ThreadPoolExecutor(1) as pool:
            self.running = pool.submit(import_server, self.source, self.target, options, report)
            try:
                eventually(lambda: started.is_set() or self.running.done())
                if started.is_set():
                    yield report
            finally:
                options.stop.set()
            self.running.result()

    def compare_databases(self):
        """Compare all keys, by the replies of both servers rather than by the code under test."""
        for database in (15, 3, 2, 1, 0):
            self.compare("select", database)
            for key in decode(self.compare("keys", "*")):
                if key == b"sketch":
                    self.compare("pfcount", key)
                else:
                    self.compare_keys(key)


@pytest.fixture(scope="package")
def servers(tmp_path_factory):
    with (
        served(tmp_path_factory.mktemp("target")) as host,
        redis_server(tmp_path_factory.mktemp("source"), *SOURCE_OPTIONS) as redis,
    ):
        yield host, redis


@pytest.fixture
def transfer(servers):
    """An empty Redis 7.4 and an empty target."""
    servers[1].require(7, 4)
    with Transfer(*servers) as pair:
        pair.clear()
        pair.compare("function", "flush")
        yield pair
