"""Write a store and its backup with a purge that stopped at the empty key. It needs the build of release 0.3."""

import json
import tempfile
import zipfile
from pathlib import Path

import pytest

from everwrite.api.database import open_database
from everwrite.errors import EverwriteError
from tests.golden.make import FOLDER, NOW_MS, show
from tests.golden.make_release import read_files

ARCHIVE = FOLDER / "failed-purge-0.3.zip"


def main():
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        with open_database(folder / "data", background=False, now_ms=NOW_MS, segment_bytes=1 << 20) as db:
            for key in (b"", *(b"key:%d" % number for number in range(20))):
                db.set(key).add(b"before")
            db.purge(b"\x01", 0)
            with pytest.raises(EverwriteError):
                db.purge(b"\x01", 0)
            # The partition returns, and later changes build on the keys that stayed.
            db.mark_filled(b"\x01", 0)
            for key in show(db)["keys"]:
                db.set(key.encode()).add(b"after")
            db.backup(folder / "backup")
            files = read_files(folder, "**/*") | {"expected.json": json.dumps(show(db)["keys"]).encode()}
    with zipfile.ZipFile(ARCHIVE, "x") as archive:
        for name, data in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED, 9)


if __name__ == "__main__":
    main()
