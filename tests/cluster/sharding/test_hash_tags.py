"""Hash tags and pinned buckets in sharded regions of real nodes, and the migration of data from the first release."""

from __future__ import annotations

import json
import shutil
import zipfile
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

from everwrite.api.database import open_database
from tests.cluster.processes import HOST, Region, http_get
from tests.cluster.processes import everwrite as run_cli
from tests.cluster.stopped import check_stopped
from tests.golden.make import FOLDER
from tests.golden.make_release import golden_region, read_keys, write_keys
from tests.support import eventually

pytestmark = pytest.mark.slow


def replica_sets(folders: Mapping[str, Path], groups: Collection[bytes]) -> dict[bytes, set[frozenset[str]]]:
    """For each text in `groups`, the sets of nodes that hold the keys that contain it."""
    holders: dict[bytes, set[str]] = {}
    for name, folder in folders.items():
        with open_database(folder) as db:
            for key, _ in db._keys(b""):
                holders.setdefault(key, set()).add(name)
    return {group: {frozenset(nodes) for key, nodes in holders.items() if group in key} for group in groups}


def placements(region: Region) -> set[str]:
    return {json.loads(http_get(node.http_port, "/v1/ring")[1])["placement"]["rule"] for node in region.nodes}


def test_a_new_cluster_keeps_tagged_keys_together(tmp_path: Path) -> None:
    region = Region(tmp_path, 5, "--request-timeout-ms=30000")
    tags = [f"{{user{number}}}" for number in range(10)]
    try:
        region.start()
        assert placements(region) == {"hash-tags"}
        for number, tag in enumerate(tags):
            pairs = {f"{field}:{tag}": b"%d" % field for field in range(20)}
            with region.nodes[number % 5].client() as client, region.nodes[(number + 1) % 5].client() as other:
                assert client.mset(pairs)
                assert other.mget(list(pairs)) == list(pairs.values())
                group = "".join(f"*2\r\n$3\r\nGET\r\n${len(key)}\r\n{key}\r\n" for key in pairs)
                assert other.execute_command("EW.GROUP", group, *pairs) == list(pairs.values())
                # The record of the first call is found through another node, whatever bytes the id has.
                once = ("EW.ONCE", b"{id}%012d" % number, "INCR", f"{tag}:count")
                assert client.execute_command(*once) == other.execute_command(*once) == 1
        with region.nodes[0].client() as client:
            assert len(set(client.scan_iter(count=1000))) == 21 * len(tags)
        eventually(region.quiet)
        folders = region.stop()
    finally:
        region.end()
    keys = check_stopped({"local": folders})
    found = replica_sets(folders, [tag.encode() for tag in tags])
    assert all([len(nodes) for nodes in sets] == [3] for sets in found.values()), found
    assert len(set().union(*found.values())) > 1
    for tag in tags:
        # One command on one node: one origin wrote all keys.
        (holder, *_), *_ = found[tag.encode()]
        with open_database(folders[holder]) as db:
            contexts = [db.why(f"{field}:{tag}".encode())["context"] for field in range(20)]
            assert len({origin for context in contexts for origin in context}) == 1

    # This region has no ring file, since it is alone and its ring never changed.
    run_cli("ring", "migrate", "--exchange=exchange", "--pin=19:", *map(str, folders.values()), cwd=tmp_path)
    assert check_stopped({"local": folders}) == keys
    assert [len(nodes) for nodes in replica_sets(folders, [b"19:"])[b"19:"]] == [3]


@pytest.mark.soak
def test_data_of_the_first_release_keeps_its_rule_until_it_is_migrated(tmp_path: Path) -> None:
    with zipfile.ZipFile(FOLDER / "release-0.1.0.zip") as archive:
        archive.extractall(tmp_path)
        replies = json.loads(archive.read("expected.json"))["replies"]
    region = golden_region(tmp_path)
    for node in region.nodes:
        (tmp_path / "region" / node.name / "data").rename(node.folder / "data")
        node.options.append("--request-timeout-ms=30000")
    try:
        region.start()
        joined = region.join("local-4")
        added = f"--add={joined.name}={HOST}:{joined.peer_port}"
        run_cli("ring", "apply", f"--node={HOST}:{region.nodes[0].http_port}", "--wait", added, cwd=tmp_path)
        assert placements(region) == {"whole-key"}
        with joined.client(decode_responses=True) as client:
            replies |= write_keys(client, "{tag}")
            once = ("EW.ONCE", bytes(16), "INCR", "{tag}:once")
            assert client.execute_command(*once) == 1
        eventually(lambda: not any(each["ring"]["leaving"] + each["ring"]["purging"] for each in region.statuses()))
        # A write needs only a quorum, and a migration does not copy the keys that stay in their partition.
        eventually(region.quiet)
        folders = region.stop()
        groups = (b"{tag}", b"table:")
        assert all(len(sets) > 1 for sets in replica_sets(folders, groups).values())

        command = ("ring", "migrate", "--exchange=exchange", "--pin=table:")
        first = run_cli(*command, str(folders["local-0"]), cwd=tmp_path, check=False)
        assert first.returncode == 1
        assert "files of local/local-1, local/local-2, local/local-3, local/local-4" in first.stdout
        # A directory that is restored from a copy between two steps can still finish.
        shutil.copytree(folders["local-0"], tmp_path / "copy")
        shutil.rmtree(folders["local-0"])
        (tmp_path / "copy").rename(folders["local-0"])
        done = run_cli(*command, *map(str, folders.values()), cwd=tmp_path)
        assert done.stdout.count("places keys by hash-tags (pinned: 'table:')") == 5
        assert all(len(sets) == 1 for sets in replica_sets(folders, groups).values())

        region.start()
        assert placements(region) == {"hash-tags"}
        for node in region.nodes:
            with node.client(decode_responses=True) as client:
                assert read_keys(client, list(replies)) == replies
                assert client.execute_command(*once) == 1
        eventually(region.quiet)
        check_stopped({"local": region.stop()})
    finally:
        region.end()
