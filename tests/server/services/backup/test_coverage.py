"""Retention, the choice of a backup, restores and the status all follow the coverage."""

import click
import pytest
from msgspec.structs import replace

from everwrite.server.common.settings.coverage import name_gaps
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.services.backup import snapshots
from everwrite.server.services.backup.archiving import LogCopier
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.key_writer import Scope
from everwrite.server.services.backup.locks import locked
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Archive, Backup, Entry, Repository
from everwrite.server.services.backup.restore_coverage import RestoreCoverage
from everwrite.server.services.backup.retention import Retention
from everwrite.server.services.backup.selection import ahead_of, much_newer, restorable, suitable
from everwrite.server.services.inspection.backup_records import BackupRecords
from everwrite.server.tools.cmdline.support.node_api import node_session
from tests.server.common.settings.test_coverage import REGIONAL, coverage
from tests.server.services.backup.test_backup import fill
from tests.support.stores import open_store

SPLIT = {"buckets.eu:.regions": "a", "buckets.us:.regions": "b"}
A, B, WHOLE = coverage("a", SPLIT), coverage("b", SPLIT), coverage("a", {}, positions={"b": 5})
UNFILLED = replace(WHOLE, unfilled=True)
CUT_OFF = replace(WHOLE, lagging=("b",))
REGRESSED = replace(CUT_OFF, positions={})
ALONE = replace(WHOLE, regions=("a",), expelled=("b",))


def catalog(*copies):
    """A backup each second. A region's name stands for a backup that records no coverage."""
    backups = [
        Backup("c", each, ["a", "b"], 0, 1000 * at + 10, [], [])
        if isinstance(each, str)
        else Backup("c", each.region, [*each.regions], 0, 1000 * at + 10, [*each.lagging], [], coverage=each)
        for at, each in enumerate(copies)
    ]
    return [Entry(each, Archive.of(each)) for each in backups]


def archived(entry, until_ms, positions=None):
    return entry._replace(archive=replace(entry.archive, until_ms=until_ms, positions=positions))


def indexes(entries):
    return [each.backup.cut_ms // 1000 for each in entries]


@pytest.mark.parametrize(
    ("copies", "retention", "kept", "warning"),
    [
        ((A, A, B, B), Retention(1), [1, 3], ""),
        ((A, A, A, B, B, B), Retention(2), [1, 2, 4, 5], ""),
        ((A, A, B, B, B), Retention(seconds=1), [1, 3, 4], ""),
        ((WHOLE, A, B), Retention(1), [1, 2], ""),
        ((WHOLE, coverage("b", REGIONAL)), Retention(1), [1], ""),
        ((WHOLE, A, A), Retention(1), [0, 2], "keys of bucket us:"),
        ((WHOLE, UNFILLED, UNFILLED), Retention(1), [0, 2], ""),
        ((WHOLE, CUT_OFF), Retention(1), [1], ""),
        ((WHOLE, REGRESSED, REGRESSED), Retention(1), [0, 2], "writes of b"),
        ((WHOLE, ALONE), Retention(1), [1], ""),
        ((replace(WHOLE, positions={"b": 9}), ALONE), Retention(1), [0, 1], "writes of b"),
        ((B, B, A, ALONE), Retention(1), [1, 3], "b has left"),
        ((B, replace(B, unfilled=True), ALONE), Retention(1), [0, 2], "b has left"),
        (("b", ALONE, ALONE, ALONE), Retention(seconds=1), [0, 2, 3], "b has left"),
        (("a", "b", B), Retention(1), [0, 2], ""),
        (("a", "b", WHOLE), Retention(1), [2], ""),
    ],
)
def test_a_backup_is_deleted_only_if_later_ones_cover_it(copies, retention, kept, warning):
    warnings = []
    assert indexes(retention.kept(catalog(*copies), warnings.append)) == kept
    assert [warning in each for each in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("copies", "region", "prefix", "expected"),
    [
        ((A, B), "a", b"", [0]),
        ((A, B), "a", b"cart:", [0, 1]),
        ((A, B), "new", b"eu:1", [0]),
        ((A, B), "new", b"", [0, 1]),
        ((WHOLE, UNFILLED), "a", b"", [0]),
        ((UNFILLED,), "a", b"", [0]),
    ],
)
def test_a_restore_chooses_among_the_backups_that_have_its_keys(copies, region, prefix, expected):
    assert indexes(suitable(catalog(*copies), Scope(range(16), prefix, region), region, None)) == expected


def test_a_backup_that_has_lost_writes_is_told_from_one_that_only_lags():
    entries = catalog(WHOLE, CUT_OFF, REGRESSED)
    assert [ahead_of(entries, each, each.backup.cut_ms) for each in entries] == [None, None, (entries[1], ["b"])]


@pytest.mark.parametrize(("positions", "is_ahead"), [({"b": 1400}, True), (None, True), ({"b": 5}, False)])
def test_writes_in_the_archived_log_count(positions, is_ahead):
    lost, *others = catalog(replace(WHOLE, region="b"), WHOLE, CUT_OFF)
    entries = [lost := archived(lost, 1500, positions), *others]
    assert [lost in Retention(count).kept(entries) for count in (1, 2)] == [is_ahead] * 2
    assert ahead_of(entries, entries[2], 2000) == ((lost, ["b"]) if is_ahead else None)


def vector(region, *timestamps, **fields):
    """A copy with the writes of the nodes of b up to these timestamps."""
    origins = {"b": {node: (each, each) for node, each in enumerate(timestamps)}}
    return coverage(region, {}, positions={"b": max(timestamps) >> 16}, origins=origins, **fields)


@pytest.mark.parametrize(
    ("old", "new", "is_ahead"),
    [
        (vector("b", 9, 8), vector("a", 1 << 17, 5), True),
        (vector("b", 9, 8), vector("a", 1 << 17), True),
        (vector("b", 9, 8), vector("a", 9, 8), False),
        (vector("b", 9, 1 << 40), vector("a", 9, 1 << 20), False),  # after the end of the old one
        (vector("b", 9, 8).meet(vector("b", 9, 2)), vector("a", 9, 5), True),
        (vector("a", 9, 8).meet(vector("a", 9, 2)), vector("a", 9, 8).meet(vector("a", 9, 2)), False),
    ],
)
def test_a_later_write_of_one_node_does_not_cover_those_of_another(old, new, is_ahead):
    entries = catalog(old, replace(new, lagging=("b",)))
    assert (entries[0] in Retention(1).kept(entries), bool(ahead_of(entries, entries[1], 1010))) == (is_ahead,) * 2


def test_archives_are_compared_up_to_the_restored_time():
    chosen, lost = catalog(CUT_OFF, replace(WHOLE, region="b"))
    entries = [archived(chosen, 6000, {"b": 2000}), archived(lost, 5000, {"b": 5000})]
    assert [ahead_of(entries, entries[0], at_ms) for at_ms in (1500, 6000)] == [None, (entries[1], ["b"])]


def test_the_archiver_records_positions(ew, server):
    ew.backup(server)
    repository = Repository(Directory(ew.folder / "repo"))
    [entry] = repository.catalog().entries
    server.redis.set("later", 1)
    with click.Context(click.Command("backup")), node_session(server.address) as fetch:
        archive = LogCopier(Nodes(fetch), repository).advance(*entry)
    repository.write_record(f"archive/{entry.backup.id}", archive)
    [(_, archive)] = repository.catalog().entries
    assert max(archive.origins["local"].values())[0] >> 16 == archive.positions["local"] > entry.backup.cut_ms


@pytest.mark.parametrize(
    ("other", "prefix", "wanted_ms", "expected"),
    [(B, b"", 10**8, True), (B, b"eu:", 10**8, False), (B, b"", 60_000, False), (UNFILLED, b"", 10**8, False)],
)
def test_a_much_newer_backup_counts_if_it_has_some_of_the_keys(other, prefix, wanted_ms, expected):
    old, new = catalog(A, other)
    assert bool(much_newer([old, archived(new, 10**7)], old, Scope(range(16), prefix, "a"), wanted_ms)) == expected


@pytest.mark.slow
def test_a_restore_overwrites_from_a_much_older_backup_only_if_it_is_named(ew, server, monkeypatch):
    monkeypatch.setattr("everwrite.server.services.backup.selection.MUCH_NEWER_MS", 0)
    for value in ("old", "new"):
        server.redis.set("cart", value)
        ew.backup(server)
    repository = Repository(Directory(ew.folder / "repo"))
    (old, _), (new, _) = repository.catalog().entries
    partial = replace(coverage("b", {"buckets.eu:.regions": "local"}), regions=("b", "local"))
    repository.write_record(new.record_name, replace(new, region="b", coverage=partial))

    def is_refused(*options):
        status, _, err = ew.run("restore", "repo", f"--node={server.address}", *options)
        return status == 1 and f"--backup {old.id} or --backup {new.id}" in err

    assert [is_refused(f"--existing={each}") for each in ("replace", "overwrite", "keep")] == [True, True, True]
    assert server.redis.get("cart") == b"new"
    ew.restore(server, "--existing=replace", f"--backup={old.id}")
    assert server.redis.get("cart") == b"old"
    server.redis.flushall()
    assert is_refused("--existing=overwrite", "--before-flush")
    for backup, value in ((new, b"new"), (old, b"old")):
        ew.restore(server, "--existing=overwrite", "--before-flush", f"--backup={backup.id}", "--allow-inexact")
        assert server.redis.get("cart") == value


def test_the_whole_cluster_may_need_a_backup_of_each_region():
    both = restorable(catalog(A, A, B, B))
    assert (indexes(both.backups), both.gaps) == ([3, 1], [])
    assert name_gaps(restorable(catalog(A)).gaps) == "bucket us:"
    assert (restorable(catalog(CUT_OFF)).lagging, restorable(catalog("a"))) == (["b"], None)


@pytest.mark.parametrize(
    ("then", "now", "region", "database", "key", "written", "deleted"),
    [
        ({}, REGIONAL, "a", 0, b"q:1", True, True),
        ({}, REGIONAL, "b", 0, b"q:1", False, False),
        ({}, REGIONAL, "b", 1, b"job", False, False),
        ({}, REGIONAL, "b", 0, b"cart", True, True),
        (REGIONAL, {}, "b", 0, b"q:1", True, False),
        (REGIONAL, {}, "a", 0, b"q:1", True, True),
        (REGIONAL, REGIONAL, "b", 1, b"job", True, True),
        (REGIONAL, REGIONAL, "added", 1, b"job", True, False),
        (SPLIT, {}, "a", 0, b"us:1", True, False),
    ],
)
def test_a_restore_changes_only_what_its_backup_covers(then, now, region, database, key, written, deleted):
    found = RestoreCoverage(
        coverage("a", then), coverage("a", now).rules, Scope([database], key, region), in_place=True
    )
    keys = key_map_of(then, region)
    stored = keys.stored(keys.ids[database], key)
    assert (stored not in found.foreign, stored not in found.foreign | found.unknown) == (written, deleted)
    assert bool(found.warnings) != deleted


def test_the_status_names_keys_without_a_recent_backup():
    with open_store(1, now_ms=1_000_000) as store:
        a, b = BackupRecords(store, lambda: A), BackupRecords(store, lambda: B)
        assert a.gaps(60) == []
        a.record(950_000)
        assert name_gaps(b.gaps(60)) == "bucket us:"
        b.record(990_000)
        assert [name_gaps(a.gaps(seconds)) for seconds in (60, 30, 0)] == ["", "bucket eu:", ""]


@pytest.mark.slow
def test_a_bootstrapping_node_gives_no_backup_that_passes_for_complete(ew, server, monkeypatch):
    source, node = server.node.web.backups, f"--node={server.address}"
    server.redis.mset({"old": 1, "copied": 1})
    good = ew.backup(server)
    server.redis.delete("old")
    unfilled = replace(source._coverage(), unfilled=True)
    monkeypatch.setattr(source, "_coverage", lambda: unfilled)
    monkeypatch.setattr(snapshots, "FILL_SECONDS", 0)
    monkeypatch.setattr(snapshots, "FILL_POLL_SECONDS", 0)
    assert server.http("POST", "/v1/backup/snapshot?node=local-0")[0] == 503
    status, out, _ = ew.run("backup", node, "repo", "--keep=1", "--verify")
    assert (status, "INCOMPLETE" in out, "verified" in out, "deleted" in out) == (1, True, False, False)
    assert [each.name for each in ew.objects("backups")] == [good["id"]]  # all that release 0.4 lists
    assert server.node.web.monitor._backups.last_ms() <= good["from_ms"]
    assert (ew.run("backups", "verify", "repo")[0], ew.json("backups", "check", "repo")["backups"]) == (5, [good["id"]])
    assert ew.restore(server, "--existing=replace")["backup"] == good["id"]

    assert not ew.json("backups", "delete", "repo", good["id"], "--dry-run")["cluster"]["complete"]
    assert "no backup has the keys of all databases" in ew.output("backups", "delete", "repo", good["id"])
    assert ew.run("backups", "check", "repo")[0] == 1
    assert "may lack any key" in ew.refusal(1, "restore", "repo", node, "--existing=replace")
    assert (ew.restore(server, "--existing=replace", "--allow-inexact")["deleted"], server.redis.dbsize()) == (0, 2)
    ew.output("backups", "delete", "repo", ew.json("backups", "list", "repo")["backups"][0]["id"])
    assert ew.objects("archive") == ew.objects("log") == []


def test_retention_runs_beside_another_regions_writer_and_spares_its_objects(ew, server):
    fill(server, 10)
    old, repository = ew.backup(server), Repository(Directory(ew.folder / "repo"))
    [table] = ew.objects("tables")
    fill(server, 10)
    with locked(repository, "other"):
        repository.write(unfinished := "tables/000000000009/1", b"part")
        assert ew.backup(server, "--keep=1")["pruned"] == [old["id"]]
    assert (table.exists(), repository.read(unfinished)) == (False, b"part")
