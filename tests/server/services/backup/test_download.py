"""A restore resumes its download."""

from collections import Counter

import pytest

from everwrite.errors import BackupError
from everwrite.server.services.backup import capture
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.download import downloading
from everwrite.server.services.backup.repository import Repository
from tests.server.services.backup.test_backup import fill, flip_a_bit


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(("folder", "damaged"), [("tables", False), ("log", False), ("log", True)])
def test_a_repeated_restore_fetches_only_what_it_lacks(ew, server, monkeypatch, tmp_path_factory, folder, damaged):
    monkeypatch.setattr(capture, "PART_BYTES", 50_000)
    values, scratch = fill(server), tmp_path_factory.mktemp("download")
    for _ in range(2):
        values[b"counter"] = b"%d" % server.redis.incr("counter")
        ew.backup(server)
    server.redis.flushall()
    get, fetched, failures = Directory.get, Counter(), [BackupError("SlowDown")]

    def failing(self, name):
        if name.startswith(folder) and failures and any(each.startswith(folder) for each in fetched):
            raise failures.pop()
        fetched[name] += name.startswith(("tables/", "log/"))
        return get(self, name)

    monkeypatch.setattr(Directory, "get", failing)
    said = ew.refusal(1, "restore", "repo", "--node", server.address, f"--scratch={scratch}")
    [kept] = scratch.iterdir()
    assert (f"stays in {kept}" in said, kept.stat().st_mode & 0o077) == (True, 0)
    for path in (kept / "objects").iterdir() if damaged else ():
        flip_a_bit(path)
    ew.restore(server, f"--scratch={scratch}")
    assert (max(fetched.values()), [*scratch.iterdir()]) == (1 + damaged, [])
    assert server.redis.mget(values) == [*values.values()]


def test_a_directory_that_is_in_use_or_not_private_is_not_resumed(tmp_path):
    repository = Repository(Directory(tmp_path / "repo"))
    with downloading(repository, tmp_path, print) as first, downloading(repository, tmp_path, print) as second:
        assert first.stores != second.stores
    first.stores.parent.mkdir()
    first.stores.parent.chmod(0o755)
    with downloading(repository, tmp_path, print) as third:
        assert third.stores != first.stores
