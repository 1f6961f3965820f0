"""Which of a backup's settings a restore brings, and its registration as a long operation."""

import pytest

from everwrite.server.commands.handlers.internal import loading
from everwrite.server.common.settings.global_settings import KINDS, NAMED, is_internal
from everwrite.server.services.backup import key_writer
from everwrite.server.services.backup.config_writer import plan_settings
from everwrite.server.services.backup.key_writer import KeyWriter
from everwrite.server.tools.transfer import registration
from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.report import Report
from tests.server.services.backup.conftest import serving
from tests.support import eventually

LIMITS = ["databases.2.maxmemory-policy=allkeys-lru", "databases.2.maxmemory=10mb", "memory.maxmemory=1kb"]


@pytest.mark.parametrize("regions", [["a"], ["b"]])
@pytest.mark.parametrize("has_keys", [False, True])
def test_every_setting_is_restored_or_named(regions, has_keys):
    saved = {f"{section}{'.1' * (section in NAMED)}.{name}": "x" for section, name in KINDS}
    plan = plan_settings(saved | {"later.setting": "x"}, {}, (["a"], regions), has_keys=has_keys)
    named = {pair.removesuffix("=x") for pairs in plan.left_out.values() for pair in pairs}
    silent = {path for path in saved.keys() - {*plan.first, *plan.limits, *named} if not is_internal(path)}
    assert (silent, "later.setting" in named) == (
        {"buckets.1.keeper", "databases.1.home", "databases.1.failover"},
        True,
    )


def test_a_limit_and_its_policy_stay_together():
    saved = {"memory.maxmemory": "1gb", "memory.maxmemory-policy": "allkeys-lru"}
    plan = plan_settings(saved, {"memory.maxmemory": "1mb"}, ([], []), has_keys=False)
    assert (plan.limits, len(plan.left_out["the cluster has its own"])) == ({}, 2)


@pytest.mark.slow
def test_limits_come_after_the_keys_and_spare_a_cluster_that_has_keys(ew, tmp_path):
    with serving(tmp_path / "one") as one, serving(tmp_path / "other") as other:
        one.redis.mset({f"key:{number}": "x" * 1000 for number in range(50)})
        ew.json("config", "set", *LIMITS, "--node", one.address)
        ew.backup(one)
        other.redis.set("own", 1)
        status, _, err = ew.run("restore", "repo", "--node", other.address, "--existing=keep")
        assert (status, [each for each in LIMITS if each not in err]) == (0, [])
        other.redis.flushall()
        assert ew.restore(other)["settings"] == sorted(each.partition("=")[0] for each in LIMITS)
        assert (other.redis.dbsize(), other.redis.config_get("maxmemory")["maxmemory"]) == (50, "1024")


def own_operations(ew, server):
    """Other tests may have left a restore unfinished on the shared server."""
    return [each for each in server.call(server.node.web.operations.listed) if str(ew.folder) in each.subject]


@pytest.mark.slow
def test_a_restore_is_an_operation_that_can_be_cancelled_and_repeated(ew, server, monkeypatch):
    def listed():
        return own_operations(ew, server)

    def cancel_and_go_on(writer, *_):
        [operation] = listed()
        assert server.http("POST", "/v1/operations/cancel", body=f'{{"id": "{operation.id}"}}')[0] == 200
        eventually(lambda: writer._progress("restoring keys", 0, 1))

    monkeypatch.setattr(registration, "REPORT_SECONDS", 0.02)
    server.redis.set("key", 1)
    ew.backup(server)
    with monkeypatch.context() as patch:
        patch.setattr(KeyWriter, "write", cancel_and_go_on)
        status, _, err = ew.run("restore", "repo", "--node", server.address, "--existing=replace")
    assert (status, "was closed or cancelled" in err, "to finish, repeat it" in err) == (1, True, True)
    node = Endpoint("127.0.0.1", server.node.ports["redis"])
    with registration.Registration(node, "import", "old:6379", "", Report(print)) as running:
        running.begin()
        status, _, err = ew.run("restore", "repo", "--node", server.address, "--existing=replace")
        assert (status != 0, "this restore would delete its keys" in err) == (True, True)
        running.close()
    assert (ew.restore(server, "--existing=replace")["restored"], listed()) == (1, [])


@pytest.mark.slow
@pytest.mark.parametrize("step", ["write", "delete_others"])
def test_the_cluster_refuses_the_writes_of_a_cancelled_restore(ew, server, monkeypatch, step):
    def after_a_cancellation(writer, *arguments):
        [operation] = own_operations(ew, server)
        assert server.http("POST", "/v1/operations/cancel", body=f'{{"id": "{operation.id}"}}')[0] == 200
        server.redis.mset({"key": "new", "other": "new"})
        original(writer, *arguments)

    # Without a report, only the fence can stop it.
    monkeypatch.setattr(registration, "REPORT_SECONDS", 600)
    server.redis.set("key", "old")
    ew.backup(server)
    original = getattr(KeyWriter, step)
    monkeypatch.setattr(KeyWriter, step, after_a_cancellation)
    status, _, err = ew.run("restore", "repo", "--node", server.address, "--existing=replace")
    assert (status, "was closed or cancelled" in err, server.redis.mget("key", "other")) == (1, True, [b"new"] * 2)


@pytest.mark.slow
def test_a_cancelled_restore_stops_between_large_keys(ew, server, monkeypatch):
    def cancelling(store, stored, key, *, keep):
        for number, words in enumerate(loading.commands_for(store, stored, key, keep=keep)):
            # The first two are read ahead.
            for operation in own_operations(ew, server) if number == 3 else ():
                assert server.http("POST", "/v1/operations/cancel", body=f'{{"id": "{operation.id}"}}')[0] == 200
            yield words

    for key in "one", "other":
        server.redis.sadd(key, *range(10))
        server.redis.expire(key, 1000)
    ew.backup(server)
    server.redis.flushall()
    monkeypatch.setattr(registration, "REPORT_SECONDS", 600)
    monkeypatch.setattr(loading, "PAYLOAD_ELEMENTS", 2)
    monkeypatch.setattr(key_writer, "commands_for", cancelling)
    status, _, err = ew.run("restore", "repo", "--node", server.address)
    found = [(server.redis.scard(key), server.redis.ttl(key) > 0) for key in server.redis.scan_iter()]
    assert (status, "was closed or cancelled" in err, found) == (1, True, [(10, True)])
