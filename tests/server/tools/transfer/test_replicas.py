"""A replica as the source: it receives each expiry as a delete, which is no write of an application."""

import itertools

import pytest

from everwrite.errors import ConfigError
from everwrite.server.tools.transfer.activity import is_write
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.imports.source import Source
from everwrite.server.tools.transfer.loader import Loader
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS, Transfer, local
from tests.server.tools.transfer.samples import run
from tests.server.tools.transfer.test_versions import PROGRAMS
from tests.support import eventually, free_port
from tests.support.differential import commands_of, decode, redis_server

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with (
        redis_server(tmp_path_factory.mktemp("primary"), *SOURCE_OPTIONS) as first,
        redis_server(tmp_path_factory.mktemp("replica"), *SOURCE_OPTIONS) as second,
        first.connect() as primary,
        second.connect() as replica,
    ):
        run(replica, [["replicaof", "127.0.0.1", first.port]])
        eventually(lambda: b"master_link_status:up" in replica.ask("info", "replication"))
        yield primary, second


@pytest.mark.parametrize("scan", [False, pytest.param(True, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("change", "is_finished"),
    [("get brief / hget cart brief", True), ("del login", False), ("hdel cart tea", False), ("incr count", False)],
)
def test_only_a_real_write_holds_up_the_cut_over(shared_host, servers, monkeypatch, scan, change, is_finished):
    def write(script):
        run(primary, commands_of(script))
        offset = decode(primary.ask("role"))[1]
        eventually(lambda: decode(pair.theirs.ask("role"))[4] >= offset)

    def deletes(source):
        if next(calls) == 2:  # at the end of the quiet second
            eventually(lambda: primary.ask("exists", "brief") == primary.ask("hexists", "cart", "brief") == b":0\r\n")
            write(change)
        return real(source)

    primary, replica = servers
    with Transfer(shared_host, replica) as pair:
        run(pair.ours, [["flushall"]])
        write("flushall / set login ada ex 1000 / hset cart tea 1 jam 1 brief 1")
        with pair.following(scan=scan):
            pass
        write("set brief 1 px 300 / hpexpire cart 300 fields 1 brief")
        real, calls = Source.deletes, itertools.count()
        monkeypatch.setattr(Source, "deletes", deletes)
        problems = pair.from_server(scan=scan).problems
        assert ["still being written" in each["reason"] for each in problems] == [True] * (not is_finished)
        assert pair.from_server(scan=scan, verify=True).problems == []


@pytest.mark.parametrize("is_in_use", [False, True])
def test_a_delete_during_a_plain_copy_is_a_failure(shared_host, servers, monkeypatch, is_in_use):
    def write(script):
        run(primary, commands_of(script))
        eventually(lambda: decode(pair.theirs.ask("role"))[4] >= decode(primary.ask("role"))[1])

    (primary, replica), load_code = servers, Loader.load_code
    with Transfer(shared_host, replica) as pair:
        run(pair.ours, [["flushall"], *[["set", "mine", 1]] * is_in_use])
        write("flushall / mset login ada cart tea")
        monkeypatch.setattr(Loader, "load_code", lambda *args: (write("del login"), load_code(*args)))
        [problem] = pair.from_server().problems
        assert ("has deleted or expired keys" if is_in_use else "only in the target") in problem["reason"]


def test_a_replica_without_its_primary_is_refused(shared_host, tmp_path):
    options = "--replicaof", "127.0.0.1", str(free_port())
    with redis_server(tmp_path, *options) as redis, Transfer(shared_host, redis) as transfer:
        with pytest.raises(ConfigError, match=r"has lost its primary.*--allow-inexact"):
            transfer.from_server(scan=True)
        assert transfer.from_server(scan=True, allow_inexact=True).ok


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_server_tells_which_commands_write(tmp_path, program):
    with redis_server(tmp_path, program=program) as redis, Connection(local(redis.port), print) as server:
        known = [
            name
            for name in ("xgroup", "xnack", "increx", "arset")
            if server.call(b"COMMAND", b"INFO", name.encode())[0]
        ]
        assert [name for name in known if not is_write(server, name)] == []
        assert not any(is_write(server, name) for name in ("get", "info", "eval", "function|load", "publish"))
