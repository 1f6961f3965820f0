"""Release 0.3 logged a purge of the empty key that it could neither finish nor replay."""

import json
import zipfile

import pytest

import everwrite
from everwrite.api.database import open_database
from tests.golden.make import show
from tests.golden.make_failed_purge import ARCHIVE


@pytest.mark.parametrize("source", ["data", "restored"])
def test_the_store_opens_as_the_release_showed_it_and_the_purge_finishes(tmp_path, source):
    with zipfile.ZipFile(ARCHIVE) as archive:
        archive.extractall(tmp_path)
        expected = json.loads(archive.read("expected.json"))
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    with open_database(tmp_path / source) as db:
        assert show(db)["keys"] == expected
        assert set(db.set(b"")) == {b"before", b"after"}
        assert db.verify().ok
        while db.purge(b"\x01", 0):
            pass
        assert db.key_count() == 0
