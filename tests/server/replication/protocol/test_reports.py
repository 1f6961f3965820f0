"""Requests for the other members' reports."""

import pytest

from everwrite.server.replication.protocol.reports import Reporter


@pytest.mark.parametrize(
    ("now_ms", "clocks_ms", "wanted_ms"),
    [(200, [100, 150], 200), (200, [99, 150], 100), (50, [40], 50)],
    ids=["answered", "open", "clock set back"],
)
def test_one_request_is_open_at_a_time(now_ms, clocks_ms, wanted_ms):
    reporter = Reporter(None, 1.0, dict, may_omit=bool, absent=dict)
    assert reporter.request_reports(100, [0])
    assert reporter.request_reports(now_ms, clocks_ms) == (wanted_ms == now_ms)
    assert reporter.wanted_ms == wanted_ms
