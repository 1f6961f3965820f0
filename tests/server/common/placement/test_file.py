"""State files and their mirrors."""

import os

import pytest

from everwrite.fs.files import PosixFiles
from everwrite.server.common.placement.file import RingFile


class KilledAtTheMirror(PosixFiles):
    def open_file(self, path, mode):
        file = super().open_file(path, mode)
        if b"/mirror." in os.fsencode(path):
            file.close()
            raise SystemExit
        return file


def test_an_interrupted_save_leaves_a_whole_mirror(tmp_path):
    votes = RingFile(tmp_path, "ring-votes")
    votes.save(b"promised")
    with pytest.raises(SystemExit):
        RingFile(tmp_path, "ring-votes", KilledAtTheMirror()).save(b"never acknowledged")
    votes.path.unlink()
    assert votes.load() == b"promised"
