"""Backups with --key-file."""

import base64
import os

import pytest

from everwrite.server.services.backup import repository
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.encryption import EncryptionKey
from tests.server.services.backup.conftest import moment
from tests.server.services.backup.test_restore import archiving

SECRET = bytes(range(32))
KEY = "--key-file=key"


@pytest.fixture(autouse=True)
def key_files(ew):
    (ew.folder / "key").write_text(SECRET.hex() + "\n")
    (ew.folder / "other").write_bytes(base64.b64encode(SECRET[::-1]))


def stored(ew):
    return {path: path.read_bytes() for path in ew.objects("")}


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("encrypted", [True, False])
def test_tables_and_the_archived_log_are_unreadable_without_the_key(ew, server, encrypted):
    # Random bytes stay as they are under compression.
    values, options = {"table": os.urandom(20_000), "log": os.urandom(20_000)}, [KEY] * encrypted
    server.redis.set("table", values["table"])
    server.node.store.compact()
    with archiving(ew, server, key=EncryptionKey(SECRET) if encrypted else None) as archive:
        server.redis.set("log", values["log"])
        archive.reach(at_ms := moment())
    everything = b"".join(stored(ew).values())
    assert [each[:64] in everything for each in (*values.values(), b"log_ends")] == [not encrypted] * 3
    server.redis.flushall()
    ew.restore(server, f"--at={at_ms}", *options)
    assert server.redis.mget(values) == [*values.values()]


@pytest.mark.slow
def test_encrypted_backups_are_incremental_and_pruned(ew, server):
    server.redis.set("key", os.urandom(100_000))
    server.node.store.compact()
    first = ew.backup(server, KEY)
    (ew.folder / "key").write_bytes(base64.b64encode(SECRET))
    second = ew.backup(server, KEY, "--keep=1", "--verify")
    assert first["stored_bytes"] > 100_000 > 20_000 > second["stored_bytes"]
    assert (second["pruned"], second["verified_keys"]) == ([first["id"]], 1)
    assert [each["id"] for each in ew.json("backups", "list", "repo", KEY)["backups"]] == [second["id"]]


@pytest.mark.parametrize(
    ("first", "then", "message"),
    [([KEY], [], "give its key"), ([KEY], ["--key-file=other"], "another key"), ([], [KEY], "is not encrypted")],
)
def test_a_wrong_or_missing_key_changes_nothing(ew, server, first, then, message):
    server.redis.set("key", "old")
    ew.backup(server, *first)
    server.redis.set("key", "new")
    before, node = stored(ew), f"--node={server.address}"
    backups = [("backup", node, option) for option in ("--keep=1", "--archive-log", "--dry-run")]
    for command in [*backups, ("restore", node, "--existing=replace"), ("backups", "list"), ("backups", "verify")]:
        assert message in ew.refusal(1, *command, "repo", *then)
    assert (stored(ew), server.redis.get("key")) == (before, b"new")


@pytest.mark.slow
def test_a_changed_object_with_a_valid_checksum_is_damage(ew, server, monkeypatch):
    monkeypatch.setattr(repository, "_checksum", lambda *_: 0)
    name = f"backups/{ew.backup(server, KEY)['id']}"
    directory = Directory(ew.folder / "repo")
    intact = directory.get(name)
    repository.Repository(directory).write(name, repository.Repository(directory, EncryptionKey(SECRET)).read(name))
    for data in (directory.get(name), intact[:-1], intact[:30], directory.get("REPOSITORY")):
        directory.put(name, data)
        status, out, _ = ew.run("backups", "verify", "repo", KEY)
        assert (status, f"repo/{name}" in out, "encrypt" in out) == (5, True, True)


def test_a_bad_key_file_is_refused_and_not_shown(ew, server):
    (ew.folder / "short").write_text(SECRET.hex()[:-1])
    for name, text in {"short": "32 random", "absent": "cannot read", "": "cannot read", SECRET.hex(): "path"}.items():
        error = ew.refusal(2, "backup", "--node", server.address, "repo", f"--key-file={name}")
        assert (text in error, SECRET.hex()[:20] in error) == (True, False)
    assert "--key-file needs --node" in ew.refusal(2, "backup", "data", "copy", KEY)
