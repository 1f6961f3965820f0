"""`everwrite erase` at one node, and restores after it."""

import logging
import os
from contextlib import nullcontext

import pytest
import redis

from everwrite.api.database import open_database
from everwrite.bindings.discarded import LOST, Discarded
from everwrite.server.control.erasure import agent
from everwrite.server.services.backup.key_writer import KeyWriter
from tests.server.services.backup.conftest import serving
from tests.server.services.backup.test_restore import EVERY_KIND, archiving
from tests.support import eventually
from tests.support.markers import files_with

MARKER = b"MARKER"


@pytest.fixture
def own(tmp_path_factory, monkeypatch):
    """A node for one test, since erasures are permanent."""
    monkeypatch.setattr(agent, "READERS_SECONDS", 0)
    with serving(tmp_path_factory.mktemp("erasing")) as server:
        server.option, server.data = f"--node={server.address}", server.node.config.data
        yield server


@pytest.mark.slow
def test_no_file_keeps_a_name_or_a_value_and_a_restore_skips_them(ew, own, caplog):
    caplog.set_level(logging.INFO)
    client = own.redis
    for line in EVERY_KIND.strip("\n").replace("\r\n", "CRLF").split("\n"):
        client.execute_command(*(word.replace("CRLF", "\r\n").encode("latin-1") for word in line.split(" ")))
    client.delete("bounded")
    for key in client.keys("*"):
        client.rename(key, MARKER + key)
    client.execute_command("EW.ONCE", "0123456789abcdef", "GETSET", "MARKER:again", MARKER)
    client.sadd("MARKER:large", *(MARKER + b"%d" % number for number in range(1500)))
    for name in ("MARKER:counted", "MARKER:deleted"):
        client.hincrby(name, MARKER, 1)
        client.hexpire(name, 9999, MARKER)
        client.expire(name, 9999)
    client.delete("MARKER:deleted")
    client.set("MARKE", "stays")
    count = client.dbsize() - 1
    client.move("MARKER:large", 9)
    own.node.store.compact(keep_log=True)
    notes = [Discarded(key, LOST, "string", 1, (1, 9), (2, len(key)), None, key, None) for key in (MARKER, b"other")]
    own.node.conflicts.journal.keep_void(LOST, notes)
    before = ew.backup(own)["id"]

    assert [*ew.json("erase", own.option, "--prefix=MARKER", "--dry-run")["keys"].values()] == [count]
    assert {name.split("/")[0] for name in files_with(own.data, MARKER)} == {"wal", "tables", "conflicts"}
    found = ew.json("erase", own.option, "--prefix=MARKER")
    assert ([*found["keys"].values()], found["rewritten"], files_with(own.data, MARKER)) == ([count], {}, [])
    assert (client.keys(), own.node.store.verify().ok) == ([b"MARKE"], True)
    assert [each.key for each in own.node.conflicts.journal.find()] == [b"other"]
    assert f'"ERASE {found["id"]}: a prefix, databases all" [event=admin user="default"' in caplog.text
    eventually(lambda: f"erasure {found['id']} is complete" in caplog.text, what="the audit line")
    assert "MARKER" not in caplog.text
    assert ew.json("erasures", own.option) == [found]

    client.set("MARKER:again", "new")
    after = ew.backup(own)["id"]
    for options in (["--dry-run"], []):
        restored = ew.restore(own, f"--backup={before}", "--existing=overwrite", *options)
        assert (restored["restored"], restored["erased"], client.get("MARKER:again")) == (3, count, b"new")
    client.flushall()
    assert (ew.restore(own, f"--backup={after}")["erased"], client.get("MARKER:again")) == (0, b"new")


@pytest.mark.slow
def test_only_the_named_keys_go_and_old_files_keep_a_node_pending(ew, own, monkeypatch):
    names = [b"", b"\xff%41", b"k*"]
    own.redis.mset(dict.fromkeys([*names, b"k*1", b"\xffA"], ""))
    own.redis.copy("k*", "k*", destination_db=1)
    assert "not patterns" in ew.refusal(2, "erase", own.option, "--prefix=j*")
    listed = ew.json("erase", own.option, *map(os.fsdecode, names), "--dry-run")
    assert (listed["names"], listed["unlisted"]) == ({"0": ["", "k%2A", "%FF%2541"], "1": ["k%2A"]}, {})
    monkeypatch.setattr(agent, "LISTED_KEYS", 1)
    out = ew.output("erase", own.option, "--prefix=k", "--database=0", "--dry-run")
    assert (out.splitlines()[0], "names not listed: 1 of" in out) == ("database 0: k%2A", True)
    (own.data / "damaged").mkdir()
    status, out, err = ew.run("erase", own.option, *map(os.fsdecode, names), "--database=0", "--wait=0")
    name = err.split()[1]
    assert (status, "pending: " in out, "earlier backups" in out) == (1, True, True)
    eventually(lambda: "delete damaged" in ew.run("status", own.option)[1], what="the problem")
    with pytest.raises(redis.ResponseError, match="does not cover"):
        own.redis.execute_command("EW.ERASE", "k*1", "k*1", name)
    (own.data / "damaged").rmdir()
    assert "deleted 3 keys" in ew.output("erasures", name, own.option)
    assert (sorted(own.redis.keys()), own.redis.info("keyspace")["db1"]["keys"]) == ([b"k*1", b"\xffA"], 1)


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", [False, True])
def test_a_restore_that_an_erasure_overtakes_says_so(ew, own, monkeypatch, interrupted):
    def write(*_):
        assert own.http("POST", "/v1/erasures", body='{"keys": ["k"]}')[0] == 200
        if interrupted:
            raise KeyboardInterrupt

    own.redis.set("k", "")
    ew.backup(own)
    monkeypatch.setattr(KeyWriter, "write", write)
    status, _, err = ew.run("restore", "repo", own.option, "--existing=overwrite")
    assert (status, "erase them again" in err) == (1, True)


def test_bad_requests_erase_nothing(ew, server):
    node = f"--node={server.address}"
    for arguments in ([], ["--prefix="], ["k", "--prefix=k"], ["--prefix=a", "--prefix=b"]):
        assert "either keys" in ew.refusal(2, "erase", node, *arguments)
    assert "split them" in ew.refusal(2, "erase", node, "k" * 70_000)
    assert "no such erasure" in ew.refusal(1, "erasures", node, "absent")
    for body in ("{}", '{"prefix": ""}', '{"keys": ["k"], "databases": [16]}', '{"keys": ["k"], "dryrun": true}'):
        assert server.http("POST", "/v1/erasures", body=body)[0] == 400
    with pytest.raises(redis.ResponseError, match="no such erasure"):
        server.redis.execute_command("EW.ERASE", "k", "k", "absent")
    assert ew.json("erasures", node) == []


@pytest.mark.slow
@pytest.mark.parametrize("recorder", ["backup", "archiver"])
def test_a_restore_into_another_cluster_skips_erased_keys(ew, own, server, recorder):
    own.redis.mset({"erased": "old", "other": "old"})
    before = ew.backup(own)["id"]
    with archiving(ew, own) if recorder == "archiver" else nullcontext():
        assert own.http("POST", "/v1/erasures", body='{"keys": ["erased"]}')[0] == 200
    if recorder == "backup":
        ew.backup(own)
    assert (ew.restore(server, f"--backup={before}", "--no-config")["erased"], server.redis.keys()) == (1, [b"other"])

    # The new cluster may use the name again.
    server.redis.set("erased", "new")
    ew.backup(server)
    server.redis.delete("erased")
    assert (ew.restore(server, "--existing=keep")["erased"], server.redis.get("erased")) == (0, b"new")


@pytest.mark.slow
def test_an_offline_restore_applies_the_erasures_of_any_later_source(ew, tmp_path, monkeypatch):
    monkeypatch.setattr(agent, "READERS_SECONDS", 0)
    with serving(tmp_path / "node") as node:
        node.redis.mset({"MARKER:text": MARKER, "MARKER:deleted": 1, "other": 1})
        node.redis.sadd("MARKER:large", *(MARKER + b"%d" % number for number in range(1500)))
        node.redis.delete("MARKER:deleted")
        lost = Discarded(MARKER, LOST, "string", 1, (1, 9), (2, 1), None, MARKER, None)
        node.node.conflicts.journal.keep_void(LOST, [lost])
    ew.json("backup", "node/data", "old")

    def restored(backup, source, name):
        erased = ew.json("restore", backup, name, "--erasures-from", source)["erased"]
        found = files_with(tmp_path / name, MARKER)
        with open_database(tmp_path / name) as store:
            return erased, [*store], bool(found), store.verify().ok

    with serving(tmp_path / "node") as node:
        ew.json("erase", f"--node={node.address}", "--prefix=MARKER")
        node.redis.set("MARKER:text", "new")
        ew.backup(node)
        assert restored("old", node.address, "by-node") == (2, [b"other"], False, True)
    ew.json("backup", "node/data", "new")
    for number, source in enumerate(("repo", "node/data", "new")):
        assert restored("old", source, f"copy{number}") == (2, [b"other"], False, True)
    assert restored("new", "repo", "later") == (0, [b"MARKER:text", b"other"], True, True)
    assert "--erasures-from" in ew.run("restore", "old", "plain")[2]
    assert "is no HOST:PORT" in ew.refusal(2, "restore", "old", "never", "--erasures-from=typo")
    assert "is older than" in ew.refusal(2, "restore", "new", "never", "--erasures-from=old")
    assert not (tmp_path / "never").exists()

    # Another cluster has since used the name.
    with serving(tmp_path / "successor") as node:
        node.redis.set("MARKER:text", "theirs")
    ew.json("backup", "successor/data", "theirs")
    assert restored("theirs", "node/data", "spared") == (0, [b"MARKER:text"], True, True)
