"""How long a peer can stay away, with the clock, the log and the disk in the test's hand."""

from types import SimpleNamespace

import pytest

from everwrite.server.services.inspection.backlogs import Backlogs

MB = 1_000_000
AWAY = {"sending": False, "lag_seconds": 9.5, "lag_changes": 1, "via": "", "unacked_bytes": 0, "resync_progress": None}
PAUSED_RESYNC = AWAY | {"sending": True, "lag_changes": 0, "resync_progress": 0.5}


@pytest.mark.parametrize(
    ("settings", "room_bytes", "limit", "seconds"),
    [
        ({}, 100 * MB, "its free disk space", 90.0),
        ({}, 70 * MB, "its free disk space", 15.0),  # the data takes three more of the log's megabytes a second
        ({"log_keep_bytes": 40 * MB}, 100 * MB, "log_keep_bytes", 30.0),
        ({"log_keep_seconds": 60}, 100 * MB, "log_keep_seconds", 50.5),
    ],
)
@pytest.mark.parametrize("status", [AWAY, PAUSED_RESYNC])
def test_the_time_left_follows_the_tightest_limit(settings, room_bytes, limit, seconds, status):
    """The peer has missed ten seconds of a log that grows by a megabyte a second, on a disk that had 100 MB for it."""
    log, room = {"log_end": 0, "log_bytes": 0}, [100 * MB]
    store = SimpleNamespace(statistics=lambda: log, disk=SimpleNamespace(fit_retention=lambda most: min(most, room[0])))
    replicator = SimpleNamespace(
        peers=[SimpleNamespace(region="us", former=False, sender=None, last_error=None)],
        statuses=lambda _: [status],
        membership=SimpleNamespace(stores=True, ring_of=lambda _: None),
    )
    config = SimpleNamespace(**{"region": "eu", "log_keep_bytes": None, "log_keep_seconds": 0, **settings})
    backlogs = Backlogs(config, store, replicator, 0.0)
    log["log_end"] = log["log_bytes"] = 10 * MB
    room[0] = room_bytes
    [backlog] = backlogs.current(10.0)
    assert (backlog.log_limit, backlog.log_seconds_left, backlogs.seconds_left(10.0)) == (limit, seconds, seconds)
