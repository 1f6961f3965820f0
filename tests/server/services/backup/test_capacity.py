"""Restores under `maxmemory`, and imports and restores onto a small disk."""

import random

import pytest

from everwrite.server.services.backup.capacity import Capacity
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
            ew.backup(server)
            return ew.run("restore", "repo", "--node", small.address)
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
