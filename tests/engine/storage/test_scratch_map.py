"""A scratch map behaves like a sorted dict, in memory and in files."""

from random import Random
from types import SimpleNamespace

import pytest

from everwrite.fs.files import PosixFiles
from everwrite.storage.lsm import Lsm
from everwrite.storage.scratch_map import ScratchMap
from tests.support.mappings import mappings_below, require_mapped_files


@pytest.mark.parametrize("value_bytes", [10, 20_000])
def test_it_equals_a_dict(tmp_path, value_bytes):
    lsm, rng, model = Lsm(PosixFiles(), tmp_path), Random(1), {}
    scratch = ScratchMap(lsm)
    for _ in range(3000):
        key = (b"%d" % rng.randrange(500)).strip(b"0")
        model[key] = rng.randbytes(rng.randrange(value_bytes))
        scratch.put(key, model[key])
        assert len(scratch) == len(model)
    assert list(scratch.items()) == sorted(model.items())
    assert (len(scratch.page()) < len(model)) == (value_bytes > 10)
    lsm.close()


def test_it_goes_on_in_memory_when_the_disk_fills_up(tmp_path, monkeypatch):
    require_mapped_files(tmp_path)
    lsm = Lsm(PosixFiles(), tmp_path)
    scratch, items = ScratchMap(lsm), [(b"%03d" % number, bytes([number]) * 200_000) for number in range(200)]
    for key, value in items:
        if key == b"050":
            monkeypatch.setattr("os.statvfs", lambda _: SimpleNamespace(f_bavail=1, f_blocks=1 << 20, f_frsize=4096))
        scratch.put(key, value)
    assert list(scratch.items()) == items
    assert len(mappings_below(tmp_path)) == 1
    del scratch
    assert mappings_below(tmp_path) == []
    lsm.close()
