"""The turns of writers on a nearly full disk, with the clock in the test's hand."""

import pytest

from everwrite.replica.space.write_pace import DELAY_SECONDS_MAX, RATE_MIN, WritePace, paced_rate

TABLE_BYTES = 1 << 20
WRITE_BYTES = 10_000


def written_in_a_second(rate, writers):
    """By writer, the bytes of those that write whenever they may."""
    pace, log_end, written = WritePace(), 0, dict.fromkeys(writers, 0)
    for tick in range(1, 10_001):
        for replicated in writers:
            if log_end < pace.turn_ends[replicated] or not pace.ask(replicated, tick / 10_000, log_end, rate):
                log_end += WRITE_BYTES
                written[replicated] += WRITE_BYTES
    return written


def test_the_rate_falls_gradually_with_the_headroom():
    rates = [paced_rate(tables * TABLE_BYTES, TABLE_BYTES) for tables in (8, 4, 2, 1, 0, -1)]
    assert rates == [megabytes << 20 for megabytes in (128, 64, 32, 16, 1, 1)]


@pytest.mark.parametrize("rate", [4 << 20, 40 << 20])
def test_writers_keep_to_the_rate(rate):
    assert written_in_a_second(rate, [False])[False] == pytest.approx(rate, rel=0.05)


def test_local_and_replicated_writers_share_it():
    written = written_in_a_second(20 << 20, [True, False])
    assert sum(written.values()) == pytest.approx(20 << 20, rel=0.05)
    assert min(written.values()) > 0.4 * sum(written.values())


def test_a_very_large_write_delays_the_next_only_briefly():
    pace = WritePace()
    assert pace.ask(False, 1.0, 0, RATE_MIN) == 0
    assert pace.ask(False, 1.0, 1 << 30, RATE_MIN) == pytest.approx(DELAY_SECONDS_MAX)


def test_what_was_written_while_the_disk_had_room_is_free():
    pace = WritePace()
    pace.ask(False, 1.0, 0, RATE_MIN)
    pace.stop()
    assert pace.ask(False, 1.0, 1 << 30, RATE_MIN) == 0
