"""A stream tells a truncated log from a damaged one."""

import pytest

from everwrite.errors import LogCutError
from tests.support.stores import open_store


def test_truncating_the_segment_of_an_idle_stream_is_not_damage(caplog):
    with open_store(1) as db:
        db[b"first"] = b"value"
        db._checkpoint()
        stream = db.open_stream(db.applied_dict(), {db.store_id})
        assert db.maintenance.reclaim_space(truncate_log=True)
        db[b"second"] = b"value"
        db.commit()
        with pytest.raises(LogCutError, match="was cut"):
            stream.next_batch()
        assert "log_damaged" not in caplog.text
