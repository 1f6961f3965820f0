"""A source and a target for the tests of import and export."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cached_property

import pytest

from everwrite.server.control.operations.transfers import TransferHost, Transfers
from everwrite.server.services.admin.transfer_commands import transfer_commands
from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.imports import importing
from everwrite.server.tools.transfer.imports.importing import Options, import_file, import_server
from everwrite.server.tools.transfer.report import Report
from tests.support import eventually
from tests.support.differential import Both, decode, optional_redis
from tests.support.serving import served

SOURCE_OPTIONS = ("--repl-diskless-sync-delay", "0", "--repl-backlog-size", "16mb", "--hz", "100")


def local(port):
    return Endpoint("127.0.0.1", port)


class Transfer(Both):
    """Imports from the Redis of `theirs` into the server of `ours`."""

    def __init__(self, host, redis):
        super().__init__(host, redis, 2)
        self.target = local(host.port)
        self.messages = []

    @cached_property
    def source(self):
        """Lazy, because a test that only imports files also runs with recorded replies."""
        return local(self.redis.port)

    def from_file(self, path, allow_inexact=False, **flags):
        report = Report(self.messages.append, allow_inexact=allow_inexact)
        import_file(path, self.target, Options(**flags), report)
        return report

    def from_server(self, allow_inexact=False, **flags):
        report = Report(self.messages.append, allow_inexact=allow_inexact)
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
            for key in sorted(decode(self.compare("keys", "*"))):
                if key == b"sketch":
                    self.compare("pfcount", key)
                else:
                    self.compare_keys(key)


def add_transfers(host):
    async def gather():
        return {"local/local-0": transfers.state()}

    transfers = Transfers(host.store, TransferHost("local", "local-0", gather, host.frontend.close_client, None))
    host.control.add(transfer_commands(transfers, host.store, host.access))


@pytest.fixture(autouse=True)
def short_cut_over(monkeypatch):
    monkeypatch.setattr(importing, "QUIET_SECONDS", 0)


@pytest.fixture(scope="package")
def shared_host(tmp_path_factory):
    with served(tmp_path_factory.mktemp("target")) as host:
        host.control.add({"ew.disks": lambda *_: b"[]"})
        add_transfers(host)
        yield host


@pytest.fixture(scope="package")
def real_redis(tmp_path_factory):
    with optional_redis(tmp_path_factory.mktemp("source"), *SOURCE_OPTIONS) as redis:
        yield redis


@pytest.fixture
def transfer(shared_host, reference):
    """An empty Redis 7.4 and an empty target."""
    with Transfer(shared_host, reference) as pair:
        pair.clear()
        pair.compare("function", "flush")
        yield pair
