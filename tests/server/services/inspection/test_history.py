"""A node's history: its samples, files and events, and their chart."""

import errno
import heapq
import json
import math
import os
import random
import threading
import time
from functools import partial
from pathlib import Path

import pytest
import trio

from everwrite.server.services.inspection.history import service
from everwrite.server.services.inspection.history.chart import chart
from everwrite.server.services.inspection.history.files import HistoryFiles
from everwrite.server.services.inspection.history.markers import Markers
from everwrite.server.services.inspection.history.readings import Reading, quantile, record_between
from everwrite.server.services.inspection.history.timeline import (
    COARSE,
    DAY_MS,
    EVENTS_MAX,
    FIGURES,
    FILE_BYTES,
    FINE,
    Event,
    Timeline,
)
from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.imports.importing import Options, import_file
from everwrite.server.tools.transfer.report import Report
from tests.server.commands.auth.conftest import running
from tests.support import eventually

START_MS = 1_800_000_000_000
FIRST = START_MS // FINE.step_ms


def timeline_of(values, events=()):
    """Each value is all figures of one fine sample, from `START_MS` on."""
    timeline = Timeline()
    for at, value in enumerate(values, FIRST):
        timeline.record(range(at, at + 1), [value] * len(FIGURES))
    for event in events:
        timeline.add(event, event.at_ms)
    return timeline


def content(timeline, now_ms=START_MS + 600_000):
    excerpt = timeline.excerpt(now_ms, 0)
    return {repr(each) for each in (*excerpt.fine, *excerpt.coarse, *excerpt.events)}


def charted(timelines, seconds, span_ms=DAY_MS, until_ms=None, region=None):
    return trio.run(chart, timelines, START_MS + 1000 * seconds + 600, span_ms, until_ms, region)


def test_quantiles_are_interpolated():
    assert [quantile(rank, [0, 10, 10, 0], [1, 2, 4]) for rank in (0.25, 0.75, 1)] == [1.5, 3, 4]
    assert quantile(0.5, [0, 0, 0, 7], [1, 2, 4]) == 4
    assert math.isnan(quantile(0.5, [0, 0], [1]))


@pytest.mark.parametrize(
    ("elapsed_ms", "uptime", "rates"),
    [(5000, 105, [20]), (20_000, 120, [5] * 4), (5000, 2, []), (60_000, 105, []), (-5000, 105, []), (10**6, 1100, [])],
    ids=["steady", "stall", "restart", "clock step", "clock set back", "long absence"],
)
def test_readings_become_rates(elapsed_ms, uptime, rates):
    before, timeline = Reading(START_MS, 100, [10, 0], [0, 0], 0, None, 1, 1, 1), Timeline()
    after = before._replace(at_ms=START_MS + elapsed_ms, uptime_seconds=uptime, reads=[70, 0], writes=[0, 40])
    record_between(timeline, before, after, [1.0])
    assert [sample[0] for _, sample in timeline.samples(FINE, 0, START_MS + 10**6)] == rates


def test_a_minute_keeps_means_and_peaks():
    minute = dict(zip(FIGURES, timeline_of([1, math.nan, 7, 4]).sample(COARSE, START_MS // 60_000), strict=True))
    assert [minute[name] for name in ("commands_per_second", "write_p99_seconds", "disk_headroom_bytes")] == [4, 7, 1]


def test_a_file_keeps_the_last_day_and_the_newest_events(tmp_path):
    timeline, minutes = Timeline(), COARSE.slots + 60
    for minute in range(minutes):
        timeline.record(range(FIRST + 12 * minute, FIRST + 12 * minute + 1), [minute] * len(FIGURES))
    for number in range(EVENTS_MAX + 20):
        timeline.add(Event(START_MS + number, "health", "\u20ac" * 500, "x" * 500), START_MS + number)
    files = HistoryFiles(tmp_path)
    files.save({"a/../b": timeline.unsaved}, ())
    [path] = files.folder.iterdir()
    assert path.stat().st_size == FILE_BYTES
    loaded = files.load()["a/../b"]
    kept = [sample[0] for _, sample in loaded.samples(COARSE, 0, START_MS + minutes * 60_000 - 1)]
    assert kept == [*range(60, minutes)]
    assert sorted(loaded.events()) == [
        Event(START_MS + number, "health", "\u20ac" * 37, "x" * 240) for number in range(20, EVENTS_MAX + 20)
    ]


def test_damage_costs_only_the_slots_that_it_hits(tmp_path):
    files, draw = HistoryFiles(tmp_path), random.Random(1)
    timeline = timeline_of(range(100), [Event(START_MS + number, "node", "started") for number in range(5)])
    files.save({"a/b": timeline.unsaved}, ())
    [path] = files.folder.iterdir()
    whole, wanted = path.read_bytes(), content(timeline)
    assert content(Timeline(whole)) == wanted
    for offset in draw.sample(sorted(timeline.unsaved), 12):
        damaged = bytearray(whole)
        damaged[offset + draw.randrange(48)] ^= 1 << draw.randrange(8)
        found = content(Timeline(bytes(damaged)))
        assert (len(wanted - found), found - wanted) == (1, set())
    assert content(Timeline(whole[:-1])) < wanted
    assert content(Timeline(draw.randbytes(FILE_BYTES))) == set()


def test_a_copy_follows_by_excerpts():
    own, copy = timeline_of(range(40), [Event(START_MS, "node", "started")]), Timeline()
    copy.merge(first := own.excerpt(START_MS + 200_000, 0))
    own.record(range(FIRST + 40, FIRST + 50), [9] * len(FIGURES))
    own.add(Event(START_MS + 199_000, "health", "noted late"), START_MS + 205_000)
    copy.merge(second := own.excerpt(START_MS + 250_000, first.at_ms))
    assert content(copy) == content(own)
    assert len(second.fine) < 20


def test_a_copy_follows_a_clock_that_was_set_back():
    own, copy = timeline_of(range(40), [Event(START_MS, "node", "started")]), Timeline()
    copy.merge(own.excerpt(START_MS + 200_000, START_MS + 3_600_000))
    assert content(copy) == content(own)


def test_a_flapping_link_hides_no_other_event():
    rare = [Event(START_MS, "settings", "changed"), Event(START_MS + 1, "node", "started")]
    flaps = [Event(START_MS + 5000 * number, "health", "link is down") for number in range(1, EVENTS_MAX + 20)]
    timeline = timeline_of([], [*rare, *flaps])
    assert sorted(timeline.events()) == [*rare, *flaps[2 - EVENTS_MAX :]]
    timeline.add(Event(START_MS + DAY_MS, "health", "link is up"), START_MS + DAY_MS)
    assert min(timeline.events()) == rare[1]


def test_events_of_a_clock_that_was_ahead_make_room():
    ahead = [Event(START_MS + 365 * DAY_MS + number, "health", "ahead") for number in range(EVENTS_MAX)]
    current = [Event(START_MS + number, "health", "current") for number in range(3)]
    assert sorted(timeline_of([], [*ahead, *current]).events())[:3] == current


def test_a_file_that_fails_does_not_stop_the_others(tmp_path):
    files, timeline = HistoryFiles(tmp_path), timeline_of([1])
    (files.folder / "eu%2Fgone.v1").mkdir(parents=True)
    too_long = "eu/" + "n" * 300
    failures = files.save(dict.fromkeys([too_long, "eu/0", "us/0"], timeline.unsaved), ["eu/gone"])
    assert failures.keys() == {too_long, "eu/gone"}
    assert {name: content(each) for name, each in files.load().items()} == dict.fromkeys(
        ["eu/0", "us/0"], content(timeline)
    )


@pytest.mark.slow
def test_the_events_of_many_nodes_are_merged_in_short_steps(monkeypatch):
    events = [Event(START_MS + 200 * number, "settings", f"version {number}") for number in range(EVENTS_MAX)]
    timelines = dict.fromkeys([f"eu/{number:02}" for number in range(64)], timeline_of([], events))
    checkpoint, merge, steps = trio.lowlevel.checkpoint, heapq.merge, [0]

    async def counted_checkpoint():
        steps.append(0)
        await checkpoint()

    def counted_merge(*lists):
        for each in merge(*lists):
            steps[-1] += 1
            yield each

    monkeypatch.setattr(trio.lowlevel, "checkpoint", counted_checkpoint)
    monkeypatch.setattr(heapq, "merge", counted_merge)
    found = charted(timelines, 120)["events"]
    assert [(each["title"], each["nodes"]) for each in found] == [(each.title, [*timelines]) for each in events]
    assert (sum(steps), max(steps)) == (64 * EVENTS_MAX, 1000)


def test_the_chart_combines_nodes_and_leaves_gaps():
    timelines = {"eu/0": timeline_of([1] * 24), "eu/1": timeline_of([2] * 23), "us/0": timeline_of([5] * 10)}
    found = charted(timelines, 120)
    assert (found["start_ms"], found["step_ms"], found["points"]) == (START_MS, 5000, 24)
    assert found["series"]["eu"]["commands_per_second"] == [3] * 23 + [1]
    assert found["series"]["eu"]["memory_bytes"] == [2] * 23 + [1]
    assert found["series"]["us"]["lag_seconds"] == [5] * 10 + [None] * 14
    assert [*found["latest"]] == ["eu/0", "eu/1"]
    assert [*charted(timelines, 120, region="eu")["series"]] == ["0", "1"]
    later = charted(timelines, 7200)
    assert (later["step_ms"], later["series"]["eu"]["commands_per_second"][:3]) == (60_000, [3, 3, None])
    for span_ms, until_ms in ((1000, 0), (1000, START_MS + 1), (DAY_MS, 10**15), (DAY_MS, START_MS)):
        assert 1 <= charted(timelines, 7200, span_ms, until_ms)["points"] <= COARSE.slots + 1


def test_nodes_that_see_the_same_event_make_one_marker():
    def down(*seconds):
        return timeline_of([], [Event(START_MS + 1000 * at, "health", "us is unhealthy") for at in seconds])

    events = charted({"eu/0": down(10, 20), "eu/1": down(11, 100)}, 120)["events"]
    assert [(each["at_ms"] - START_MS, each["nodes"]) for each in events] == [
        (10_000, ["eu/0", "eu/1"]), (20_000, ["eu/0"]), (100_000, ["eu/1"]),
    ]  # fmt: skip


def history(server):
    status, body = server.http("GET", "/v1/cluster/history")
    assert status == 200, body
    return json.loads(body)


def save(server):
    trio.from_thread.run(server.node.web.history.save, trio_token=server._token)


@pytest.mark.slow
def test_a_node_serves_old_history_across_midnight_and_a_restart(tmp_path, monkeypatch):
    """The files are rings of a day, which wrap at midnight UTC."""
    midnight_ms = START_MS // DAY_MS * DAY_MS
    monkeypatch.setattr(service, "_now_ms", lambda: midnight_ms + 3 * 3_600_000)

    def record(timeline):
        for at_ms in range(midnight_ms - 120_000, midnight_ms + 120_000, FINE.step_ms):
            number = at_ms // FINE.step_ms
            timeline.record(range(number, number + 1), [1 + (at_ms >= midnight_ms)] * len(FIGURES))
        timeline.add(Event(midnight_ms - 1000, "health", "before midnight"), midnight_ms)

    with running(tmp_path) as server:
        history(server)
        server.call(record, server.node.web.history._timelines["local/local-0"])
    with running(tmp_path) as server:
        found = json.loads(server.http("GET", f"/v1/cluster/history?range=360&until_ms={midnight_ms + 180_000}")[1])
    assert (found["start_ms"], found["step_ms"]) == (midnight_ms - 180_000, COARSE.step_ms)
    assert found["series"]["local"]["commands_per_second"] == [None, 1, 1, 2, 2, None]
    assert [each["title"] for each in found["events"]] == ["before midnight"]


@pytest.mark.slow
def test_events_survive_a_restart_and_name_no_key(tmp_path):
    with running(tmp_path) as server:
        for path, body in (
            ("config", {"changes": {"buckets.private.x:.priority": "low"}}),
            ("homes", {"prefix": "private:", "region": "local"}),
        ):
            status, answer = server.http("POST", f"/v1/{path}", body=json.dumps(body))
            assert status == 200, answer
        server.call(server.node.web.history.sample)
        for query, status in (("range=0", 400), ("range=25h", 400), ("until_ms=-1", 400), ("region=nowhere", 404)):
            assert server.http("GET", f"/v1/cluster/history?{query}")[0] == status
    [path] = (tmp_path / "data" / "history").iterdir()
    assert b"private" not in path.read_bytes()
    with running(tmp_path) as server:
        events = [(each["title"], each["detail"]) for each in history(server)["events"]]
    assert events.count(("configuration version 1", "buckets.*.priority, by local/local-0")) == 1
    assert events.count(("a home moved to local", "")) == 1
    assert [title for title, _ in events].count("local/local-0 started") == 2


@pytest.mark.slow
def test_only_the_files_of_removed_nodes_are_deleted(tmp_path, monkeypatch):
    with running(tmp_path) as server:
        history(server)
    files, now_ms = HistoryFiles(tmp_path / "data"), service._now_ms()
    ages_ms = {"eu/old": 2 * DAY_MS, "eu/ahead": -365 * DAY_MS, "eu/recent": DAY_MS // 2, "eu/member": 2 * DAY_MS}
    for name, age_ms in ages_ms.items():
        timeline, number = Timeline(), (now_ms - age_ms) // FINE.step_ms
        timeline.record(range(number, number + 1), [1] * len(FIGURES))
        files.save({name: timeline.unsaved}, ())
    with running(tmp_path) as server:
        history(server)
        monkeypatch.setattr(server.node.web.inspector, "members", lambda: {"eu/member": "unreachable"})
        server.call(server.node.web.history.forget_removed_nodes)
        save(server)
        assert files.load().keys() == {"local/local-0", "eu/recent", "eu/member"}


@pytest.mark.soak
def test_operations_between_two_samples_are_marked(tmp_path):
    with running(tmp_path) as server:
        history(server)
        markers = Markers(server.node.web, server.node.web.homes.table)

        def look():
            return [
                each.title for each in server.call(lambda: [*markers.find(START_MS, [])]) if each.kind == "operation"
            ]

        def erase(**more):
            status, body = server.http("POST", "/v1/erasures", body=json.dumps({"keys": ["private"], **more}))
            assert status == 200, body
            eventually(lambda: server.call(server.node.web.erasures.status, json.loads(body)["id"]).complete)

        assert look() == []
        erase(dry_run=True)
        assert look() == []
        erase()
        assert [look(), look(), look()] == [["erasure operation began"], ["erasure operation ended"], []]
        (dump := tmp_path / "dump.rdb").write_bytes(b"REDIS0003\xfe\x00\x00\x01k\x01v\xff")
        import_file(dump, Endpoint("127.0.0.1", server.node.ports["redis"]), Options(), Report(print))
        assert [look(), look(), look()] == [["import operation began"], ["import operation ended"], []]


@pytest.mark.slow
def test_resyncs_are_marked_also_between_two_samples(tmp_path):
    with running(tmp_path) as server:
        markers = Markers(server.node.web, server.node.web.homes.table)

        def titles(sent, is_running, received):
            peer = {"region": "eu", "node": "0", "sent_resyncs": sent, "resyncing": is_running}
            peer |= {"sending": True, "via": None, "lag_seconds": 0, "lag_changes": 0}
            events = server.call(lambda: [*markers.find(START_MS, [peer | {"received_resyncs": received}])])
            return [event.title.replace("local/local-0", "here") for event in events if event.kind == "resync"]

        looks = (0, False, 0), (0, True, 0), (1, True, 0), (1, False, 0), (2, False, 1)
        assert [titles(*each) for each in looks] == [
            [], ["resync from here to eu/0"], [], ["resync from here to eu/0 ended"],
            ["resync from here to eu/0", "resync from eu/0 to here"],
        ]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["full", "hung"])
def test_a_failing_disk_stops_nothing_and_loses_nothing(tmp_path, monkeypatch, caplog, fault):
    pwrite, released, tried = os.pwrite, threading.Event(), threading.Event()

    def failing(descriptor, data, offset):
        if Path(f"/proc/self/fd/{descriptor}").resolve().parent.name != "history":
            return pwrite(descriptor, data, offset)
        tried.set()
        if fault == "full" and not released.is_set():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        released.wait()
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", failing)
    with running(tmp_path) as server, server.connect() as peer:
        try:
            assert tried.wait(30)
            server.call(partial(server.node.web.history.note_cancelled, "pins"))
            assert peer.ask("SET", "k", "v") == b"+OK\r\n"
            assert "pins operation was cancelled" in [each["title"] for each in history(server)["events"]]
            if fault == "full":
                save(server)
                eventually(lambda: caplog.text.count("history_unsaved") == 1)
        finally:
            released.set()
        save(server)
        [saved] = HistoryFiles(tmp_path / "data").load().values()
        assert {"local/local-0 started", "pins operation was cancelled"} <= {each.title for each in saved.events()}


@pytest.mark.slow
def test_a_node_starts_with_unreadable_history(tmp_path):
    with running(tmp_path) as server:
        history(server)
    [path] = (tmp_path / "data" / "history").iterdir()
    path.write_bytes(b"\xff" * 1000)
    (path.parent / "folder.v1").mkdir()
    (newer := path.with_suffix(".v2")).write_bytes(b"newer")
    began_ms = time.time() * 1000 - 1
    with running(tmp_path) as server:
        assert min(each["at_ms"] for each in history(server)["events"]) >= began_ms
    assert newer.read_bytes() == b"newer"
