"""`everwrite backup --node`, `backups list` and `backups verify`."""

import logging
import os
import sys

import pytest

from everwrite.errors import BackupError
from everwrite.server.commands.auth.audit import Audit
from everwrite.server.services.backup import capture, locks
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.repository import Archive, Backup, Entry, LogRange, Repository, covering
from everwrite.server.services.backup.retention import Retention
from tests.server.services.backup.conftest import serving


def fill(server, count=200):
    values = {b"key:%d" % number: os.urandom(1000) for number in range(count)}
    server.redis.mset(values)
    server.node.store.compact()
    return values


def flip_a_bit(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def test_a_second_backup_stores_only_what_is_new(ew, server):
    fill(server)
    server.redis.set("in the log", os.urandom(50_000))
    first = ew.backup(server)
    server.redis.set("new", "value")
    second = ew.backup(server, "--verify")
    assert first["stored_bytes"] > 250_000 > 20_000 > second["stored_bytes"]
    assert second["verified_keys"] == 202
    assert [each["id"] for each in ew.json("backups", "list", "repo")["backups"]] == [first["id"], second["id"]]
    assert ew.json("backups", "verify", "repo", "--all")["keys"] == {first["id"]: 201, second["id"]: 202}
    assert {path.stat().st_mode & 0o077 for path in (ew.folder / "repo").rglob("*")} == {0}
    assert server.node.web.backups._snapshots == {}


def test_an_interrupted_backup_is_not_listed_and_resumes(ew, server, monkeypatch):
    values, put, written = fill(server), Directory.put, []

    def interrupted(self, name, data):
        written.extend([name] * name.startswith("tables/"))
        if len(written) == 3 and name.startswith("tables/"):
            raise KeyboardInterrupt
        put(self, name, data)

    monkeypatch.setattr(capture, "PART_BYTES", 50_000)
    monkeypatch.setattr(Directory, "put", interrupted)
    status, _, err = ew.run("backup", "--node", server.address, "repo")
    assert (status, "resumes" in err, ew.objects("locks")) == (130, True, [])
    assert "no completed backup" in ew.refusal(1, "restore", "repo", "--node", server.address)
    ew.backup(server)
    assert len(written) == len(set(written)) + 1 > 4
    server.redis.flushall()
    ew.restore(server)
    assert server.redis.mget(values) == [*values.values()]


def test_a_compaction_during_the_backup_does_not_matter(ew, server, monkeypatch):
    fill(server)
    copy_part = capture.Capture._copy_part

    def compact_first(*arguments):
        server.redis.flushall()
        server.node.store.compact()
        copy_part(*arguments)

    monkeypatch.setattr(capture.Capture, "_copy_part", compact_first)
    assert ew.backup(server, "--verify")["verified_keys"] == 200


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("folder", ["tables", "log", "backups"])
def test_damage_is_found_before_anything_is_restored(ew, server, folder):
    fill(server)
    server.redis.set("in the log", "")
    ew.backup(server)
    server.redis.flushall()
    victim = ew.objects(folder)[0]
    for damage in (flip_a_bit, lambda path: path.write_bytes(b""), *[os.unlink] * (folder != "backups")):
        damage(victim)
        status, out, _ = ew.run("backups", "verify", "repo")
        assert (status, str(victim.parent.relative_to(ew.folder)) in out) == (5, True), out
        assert f"repo/{folder}/" in ew.refusal(1, "restore", "repo", "--node", server.address)
    assert server.redis.dbsize() == 0


@pytest.mark.slow
def test_a_full_backup_replaces_damaged_objects(ew, server):
    fill(server)
    server.redis.set("in the log", "")
    first = ew.backup(server)
    for folder in ("tables", "log"):
        flip_a_bit(ew.objects(folder)[0])
    assert ew.run("backup", "--node", server.address, "repo", "--verify", "--keep=1")[0] == 1
    assert ew.json("backups", "list", "repo")["backups"][0]["id"] == first["id"]
    ew.backup(server, "--full")
    assert ew.backup(server, "--verify")["verified_keys"] == 201


def test_retention_deletes_only_what_no_kept_backup_needs(ew, server):
    ids = []
    for count in (10, 20, 30):
        fill(server, count)
        server.redis.set("in the log", count)
        ids.append(ew.backup(server, "--keep=2"))
    assert [each["pruned"] for each in ids] == [[], [], [ids[0]["id"]]]
    assert ew.backup(server, "--keep=2", "--dry-run")["pruned"] == [ids[1]["id"]]
    assert ew.json("backups", "verify", "repo", "--all")["keys"] == {ids[1]["id"]: 21, ids[2]["id"]: 31}
    assert len(ew.objects("tables")) == 2


def test_a_retention_that_cannot_delete_fails_the_command(ew, server, monkeypatch):
    def refuse(_, name):
        raise BackupError(f"{name}: AccessDenied")

    ew.backup(server)
    monkeypatch.setattr(Directory, "delete", refuse)
    status, _, err = ew.run("backup", "--node", server.address, "repo", "--keep=1")
    assert (status, "is complete, but" in err, "AccessDenied" in err, len(ew.objects("backups"))) == (1, True, True, 2)


def test_retention_waits_for_other_writers(ew, server, monkeypatch):
    ew.backup(server)
    with locks.locked(Repository(Directory(ew.folder / "repo"))) as other:
        assert "another backup is running" in ew.run("backup", "--node", server.address, "repo", "--keep=1")[2]
        monkeypatch.setattr(locks, "WAIT_SECONDS", -1)
        with other.exclusive():
            assert "deleting old backups" in ew.refusal(3, "backup", "--node", server.address, "repo")
        monkeypatch.setattr(locks, "EXPIRY_SECONDS", -1)
        assert len(ew.backup(server, "--keep=1")["pruned"]) == 2


def test_a_retention_period_keeps_the_backup_that_reaches_into_it():
    spans = [(0, 1000), (1000, 5000), (4500, 9000), (9000, 9000)]
    entries = [Entry(Backup("c", "r", [], 4, cut, [], []), Archive(until, [], [], [])) for cut, until in spans]
    assert Retention(seconds=5).kept(entries) == entries[1:]
    assert Retention(seconds=1).kept(entries) == entries[2:]
    assert Retention(newest=1).kept(entries) == entries[3:]


def test_overlapping_ranges_cover_the_log_up_to_the_first_hole():
    ranges = [LogRange("a", *span) for span in [(0, 5), (0, 9), (3, 4), (8, 12), (13, 20)]]
    assert [each[1:] for each in covering(ranges, 2, 20)] == [(0, 9), (8, 12)]


def test_a_location_with_other_content_is_left_alone(ew, server):
    (ew.folder / "repo" / "log").mkdir(parents=True)
    assert "is not empty" in ew.refusal(1, "backup", "--node", server.address, "repo", "--keep=1")
    repository = Repository(Directory(ew.folder / "other"))
    repository.prepare("shop")
    with pytest.raises(BackupError, match="backups of cluster 'shop'"):
        repository.prepare("everwrite")


def test_the_node_has_the_default_of_other_commands(ew, server, monkeypatch):
    monkeypatch.setattr("everwrite.server.tools.cmdline.support.node_api._from_profile", lambda _: server.address)
    assert ew.json("backup", "repo")["keys"] == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("restore repo", "give either SOURCE --node"),
        ("backup --node NODE data repo", "give either --node"),
        ("backup data copy --keep 3", "--keep needs --node"),
        ("backup data s3://bucket", "s3:// needs --node"),
        ("backup --node NODE repo --keep 0", "a number of backups"),
        ("backup --node NODE repo --keep 1.5", "a number of backups"),
        ("backup --node NODE repo --keep 6M", "is ambiguous"),
        ("backup --node NODE repo --archive-interval 5", "needs --archive-log"),
        ("backup --node NODE s3://key:hunter2@bucket/path", "AWS_SECRET_ACCESS_KEY"),
        ("backup --node NODE gs://bucket", "a directory or s3://"),
        ("backup --node NODE s3://bucket", "everwrite[s3]"),
        ("restore repo --node NODE --at 2026-01-01T10:00", "needs a time zone"),
        ("restore repo --node NODE --at yesterday", "5m ago"),
        ("restore repo --node NODE --prefix=", "it is empty"),
        ("restore copy data --prefix a", "--prefix needs --node"),
    ],
)
def test_wrong_usage(ew, shared_server, monkeypatch, arguments, message):
    for name in ("obstore", "obstore.exceptions", "obstore.store"):
        monkeypatch.setitem(sys.modules, name, None)
    err = ew.refusal(2, *arguments.replace("NODE", shared_server.address).split())
    assert (message in err, "hunter2" in err) == (True, False), err


def test_the_routes_refuse_bad_requests(server):
    log = "/v1/backup/log?node=local-0&run=" + server.node.web.backups._run
    for target, expected in [
        ("/v1/backup/position?node=other/node", 503),
        ("/v1/backup/table?node=local-0&snapshot=x&number=1&offset=0&size=1", 503),
        ("/v1/backup/table?node=local-0&snapshot=x&number=1&offset=0&size=99999999999", 400),
        (f"{log}&start=0&limit={1 << 60}&size=1", 503),
        (f"{log}&start=-1&limit=1&size=1", 400),
        (f"{log}&start=0&limit=1&size=1&gap=x", 400),
    ]:
        assert server.http("GET", target)[0] == expected, target


def test_a_backup_needs_the_right_to_read_everything(ew, tmp_path):
    with serving(tmp_path) as server:
        server.redis.execute_command("ACL", "SETUSER", "shop", "on", "nopass", "+@all", "~shop:*")
        server.redis.execute_command("ACL", "SETUSER", "saver", "on", "nopass", "+ew.admin", "+dump", "+acl|getuser")
        assert "permission denied" in ew.run("backup", "--node", server.address, "repo", "--user=shop")[2]
        assert "%R~*" in ew.run("backup", "--node", server.address, "repo", "--user=saver")[2]
        server.redis.execute_command("ACL", "SETUSER", "saver", "%R~*")
        assert ew.backup(server, "--user=saver", "--verify")["verified_keys"] == 0


def test_reads_of_tables_and_of_the_log_are_audited_once(ew, server, caplog, monkeypatch):
    monkeypatch.setattr(server.node.redis.access, "audit", Audit())
    monkeypatch.setattr(capture, "PART_BYTES", 50_000)
    fill(server)
    server.redis.set("in the log", 1)
    with caplog.at_level(logging.INFO, "everwrite.audit"):
        ew.backup(server)
    for path in ("table", "log"):
        assert caplog.text.count(f'"GET /v1/backup/{path}?node={server.node.config.node}" [event=admin user=') == 1


@pytest.mark.parametrize("name", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT"])
def test_a_malformed_s3_endpoint_is_refused(ew, monkeypatch, name):
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    monkeypatch.delenv("AWS_PROFILE", raising=False)
    for endpoint in ("127.0.0.1:8333", "", "http://", "http://127.0.0.1:port", "http://127.0.0.1/ a"):
        monkeypatch.setenv(name, endpoint)
        assert f"{name} must be unset or a URL" in ew.refusal(2, "backups", "list", "s3://backups/shop")
    for endpoint in ("http://127.0.0.1:8333", "https://localhost/s3/", "http://[::1]:9000"):
        monkeypatch.setenv(name, endpoint)
        assert "needs obstore" in ew.refusal(2, "backups", "list", "s3://backups/shop")
