"""Sizes, durations and choices as people type them, in the parsers and in the embedded API."""

from datetime import timedelta

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.util.quantities import parse_duration, parse_size, to_seconds
from everwrite.util.terminal import escape, escape_lines


def test_sizes():
    for text in ("268435456", "268_435_456", "256MB", "256mb", " 256 MiB ", "256Mi", "0.25GB", "262144kb"):
        assert parse_size(text) == 256 << 20
    assert (parse_size("256M"), parse_size("1TiB"), parse_size("12B")) == (256_000_000, 1 << 40, 12)
    for text in ("", "MB", "-1MB", "1,5GB", "1.5", "2s", "1e3", "1 2", "\u0663MB", "9" * 5000):
        with pytest.raises(ValueError, match="256MB"):
            parse_size(text)


def test_durations():
    for value in ("5400", "5400s", "90m", "90 min", "1.5H", "1h30m", "1h 30m", "5400000ms", timedelta(minutes=90)):
        assert parse_duration(value, "seconds") == 5400
    assert (parse_duration("1.1s", "ms"), parse_duration("1w", "seconds")) == (1100, 604_800)
    for text in ("", "s", "-2s", "1h30", "2MB", "1,5s", "nan", "soon", "1s" * 5000):
        with pytest.raises(ValueError, match="2s"):
            parse_duration(text, "ms")
    with pytest.raises(ValueError, match="whole number of seconds"):
        parse_duration("1500ms", "seconds")
    with pytest.raises(TypeError, match="ttl is b'5m'"):
        to_seconds(b"5m", "ttl")


def test_escaping_keeps_text_and_removes_controls():
    assert escape("gr\u00fc\u00dfe \u65e5\u672c") == "gr\u00fc\u00dfe \u65e5\u672c"
    assert escape("\x1b]0;x\x07\r\n\x9b\u202e\udcff") == r"\x1b]0;x\x07\r\n\x9b\u202e\udcff"
    assert escape_lines("a\x1b\nb") == "a\\x1b\nb"


@pytest.mark.parametrize("ttl", [timedelta(minutes=5), "5m", 300])
def test_ttls(tmp_path, ttl):
    with open_database(tmp_path, "os", now_ms=1_800_000_000_000, background=False) as db:
        db.put(b"put", b"v", ttl=ttl)
        db.set(b"set").add(b"a")
        db.expire(b"set", ttl)
        with db.batch() as batch:
            batch.put(b"batch", b"v", ttl=ttl)
            batch[b"later"] = b"v"
            batch.expire(b"later", ttl)
        assert [db.ttl(key) for key in (b"put", b"set", b"batch", b"later")] == [300] * 4
        with pytest.raises(ValueError, match="more than 0"):
            db.put(b"k", b"v", ttl=timedelta(seconds=-1))


def test_options(tmp_path):
    options = {"memtable_bytes": "64KB", "log_keep_seconds": timedelta(days=1), "max_clock_drift_ms": "2s"}
    with open_database(tmp_path, "Always", policies={b"cart:": "Siblings"}, **options) as db:
        assert db.durability == "always"
    with pytest.raises(everwrite.ConfigError, match=r"memtable_bytes is '2s'; it must be .* 256MB"):
        open_database(tmp_path, memtable_bytes="2s")
