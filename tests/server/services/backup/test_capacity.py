"""Restores under `maxmemory`, and imports and restores onto a small disk."""

import random

import msgspec
import pytest

from everwrite.server.services.backup.capacity import Capacity, Disk, Incoming, Load
from tests.server.services.backup.conftest import serving
from tests.server.services.backup.test_backup import fill
from tests.support.volumes import volume

pytestmark = pytest.mark.slow


@pytest.fixture(params=["maxmemory", "databases.0.maxmemory"])
def limit(request, server):
    def set_limit(size, policy="allkeys-lru"):
        server.redis.config_set(request.param, size, f"{request.param}-policy", policy)

    yield set_limit
    set_limit(0 if request.param == "maxmemory" else "", "noeviction")


def test_a_restore_that_does_not_fit_fails_unless_eviction_is_allowed(ew, server, limit, monkeypatch):
    fill(server, 100)
    ew.backup(server)
    server.redis.flushall()
    restore = "restore", "repo", "--node", server.address
    for policy, options in (("noeviction", ["--allow-eviction"]), ("allkeys-lru", ["--dry-run"]), ("allkeys-lru", [])):
        limit(100_000, policy)
        assert "maxmemory=1mb" in ew.refusal(1, *restore, *options)
        assert server.redis.dbsize() == 0
    assert ew.restore(server, "--allow-eviction")["evicted"] == 100 - server.redis.dbsize() > 0

    # As when clients fill the cache during the restore.
    monkeypatch.setattr(Capacity, "shortage", lambda *_, **__: "")
    assert "has evicted or deleted" in ew.refusal(1, *restore, "--existing=overwrite")


def test_the_keys_that_a_restore_replaces_make_room(ew, server, limit):
    values = fill(server, 100)
    ew.backup(server)
    limit(110_000)
    for existing in ("keep", "overwrite"):
        assert ew.restore(server, f"--existing={existing}")["evicted"] == 0
    server.redis.delete(*values)
    server.redis.sadd("other", *values.values())
    assert "nothing was restored" in ew.refusal(1, "restore", "repo", "--node", server.address, "--existing=overwrite")
    assert ew.restore(server, "--existing=replace")["deleted"] == 1
    assert server.redis.mget(values) == [*values.values()]


@pytest.mark.parametrize("tool", ["restore", "import"])
def test_data_that_exceeds_a_disk_is_refused_unless_it_compresses(ew, server, tool):
    def copy(value):
        server.redis.flushall()
        server.redis.rpush("list", *(value() for _ in range(2000)))
        if tool == "restore":
            return ew.run("restore", "repo", "--node", small.address, f"--backup={ew.backup(server)['id']}")
        ew.json("export", "dump.rdb", "--force", f"--from=127.0.0.1:{server.node.ports['redis']}")
        return ew.run("import", "dump.rdb", f"--to=127.0.0.1:{small.node.ports['redis']}")

    with volume(16 << 20) as root, serving(root) as small:
        status, _, err = copy(lambda: random.randbytes(8000))
        assert (status != 0, "on local/local-0, whose disk has room for" in err, small.redis.dbsize()) == (
            True,
            True,
            0,
        )
        status, _, err = copy(lambda: random.randbytes(8) * 1000)
        assert (status, "disk" in err, small.redis.llen("list")) == (0, False, 2000)


def shortage(info, disk, *, allow_eviction=False):
    """The verdict on 1 MB of incompressible keys, and the warnings."""
    replies = {b"INFO": b"everwrite_version:0.5.0\r\n" + info, b"EW.DISKS": msgspec.json.encode([disk])}
    keys = [Incoming(b"%d" % number, 1000, [random.randbytes(1000)]) for number in range(1000)]
    warnings = []
    capacity = Capacity(lambda commands, _: [replies[command[0]] for command in commands], warnings.append)
    return capacity.shortage(Load(lambda: [(0, keys)], None, "absent"), allow_eviction=allow_eviction), warnings


@pytest.mark.parametrize(("size", "fits"), [(100_000, True), (900_000, False)])
def test_keys_that_may_be_evicted_need_no_disk(size, fits):
    info = b"maxmemory:%d\r\nused_memory:0\r\nevicted_keys:0\r\nmaxmemory_policy:allkeys-lru" % size
    assert (shortage(info, Disk("a/a-0", 500_000, 0, 1.0, True), allow_eviction=True)[0] == "") == fits


def test_a_full_disk_in_another_region_is_a_warning():
    refusal, [warning] = shortage(b"", Disk("b/b-0", 0, 0, 1.0, False))
    assert (refusal, "on b/b-0" in warning) == ("", True)


def test_a_restore_that_cannot_see_a_limit_is_refused(ew, server, limit, monkeypatch):
    fill(server, 10)
    ew.backup(server)
    limit(1_000_000)
    monkeypatch.setattr(Capacity, "info", lambda *_: {})
    assert "Give the user +info" in ew.refusal(1, "restore", "repo", "--node", server.address, "--existing=overwrite")
