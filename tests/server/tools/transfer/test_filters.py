"""Bloom filters cannot be converted, so transfers name each one before they write anything."""

import pytest

from everwrite.server.tools.assessment import assessing, census
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.imports import importing
from everwrite.server.tools.transfer.imports.importing import Options, import_file, import_server
from everwrite.server.tools.transfer.report import Report
from tests.server.commands.types.bloom import recorded
from tests.server.tools.transfer.conftest import local
from tests.support.recordings import load
from tests.support.regions import regions


@pytest.fixture
def servers(tmp_path):
    with regions(tmp_path, 2) as servers:
        yield servers


def watching(target):
    """A report, and for each filter that it names, the message, the target's number of keys, and the phase."""
    named = []
    report = Report(
        lambda text: (
            "Bloom filter cannot be converted" in text and named.append((text, len(target.store), report.phase))
        )
    )
    return report, named


def test_an_import_of_a_file(servers, tmp_path):
    target, path = servers[0], tmp_path / "dump.rdb"
    path.write_bytes(load(recorded.FILE)["RDB"].replies[0])
    report, named = watching(target)
    import_file(path, local(target.host.port), Options(), report)
    assert [("key 'filter'" in text, keys, phase) for text, keys, phase in named] == [(True, 0, "checking")]
    assert (report.ok, sorted(target("keys", "*"))) == (False, [b"after", b"before"])


def test_an_import_by_scan(servers, monkeypatch):
    monkeypatch.setattr(importing, "check_distinct", lambda *_, **__: None)  # one process has one run ID
    source, target = servers
    source.pipeline([("set", f"key {number}", 1) for number in range(2000)])
    source.run("bf.add a x / bf.add z x / select 1 / bf.add b x")
    report, named = watching(target)
    import_server(local(source.host.port), local(target.host.port), Options(scan=True), report)
    assert [keys for _, keys, _ in named] == [0, 0, 0]
    assert (report.skipped, target("dbsize")) == (3, 2000)


def test_an_assessment_of_a_file_or_a_server(servers, tmp_path):
    path = tmp_path / "dump.rdb"
    path.write_bytes(load(recorded.FILE)["RDB"].replies[0])
    servers[0].run("bf.add a x / bf.add b x / set c 1")
    for source, names in ((path, ["filter"]), (local(servers[0].host.port), ["a", "b"])):
        found = assessing.assess(source, assessing.Options(watch_seconds=0), Report(lambda _: None)).findings
        texts = sorted(each.text for each in found if each.name == "Bloom filter")
        assert texts == [f"The key '{name}' (database 0) would be left out." for name in names]


def test_an_assessment_names_filters_that_its_sample_misses_and_says_if_it_cuts_the_list(servers, monkeypatch):
    source = servers[0]
    source.pipeline([("set", f"key {number}", 1) for number in range(3000)])
    source.run("bf.add a x / bf.add b x")
    # As after a restart of the source, and with a sample that has no filter.
    monkeypatch.setattr(assessing, "sample_pages", lambda *_: ())
    info = Connection.info
    monkeypatch.setattr(Connection, "info", lambda self, name: {} if name == b"commandstats" else info(self, name))
    for limit in (2, 1):
        monkeypatch.setattr(census, "_SKETCHES_MAX", limit)
        found = assessing.assess(local(source.host.port), assessing.Options(watch_seconds=0), Report(lambda _: None))
        assert sum(each.name == "Bloom filter" for each in found.findings) == limit
        assert any("Bloom filters are named" in text for text in found.not_seen) == (limit == 1)
