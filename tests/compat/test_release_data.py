"""The current code reads the node directories, backups, batches, tokens, cursors and checkpoints of every release."""

from __future__ import annotations

import json
import sys
import unicodedata
import zipfile
from collections import Counter
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.crdt.tokens import decode_token
from everwrite.replica.identity import decode_identity, encode_identity, place_of
from everwrite.server.common.settings import certs
from everwrite.server.replication.protocol.wire.messages import Commits, TenureNews
from everwrite.server.tools.sink.coordination import Topics
from everwrite.storage import manifest
from tests.cluster.processes import HOST, Node, client, http_get, running_node
from tests.cluster.processes import everwrite as run_cli
from tests.compat.releases import RELEASES
from tests.golden import ownership, residency, witnessed
from tests.golden.make import FOLDER, NOW_MS, show
from tests.golden.make_release import (
    REPLICAS,
    TOKEN_KEY,
    changed_keys,
    golden_region,
    key_count,
    placement_of,
    read_files,
    read_keys,
    ring_summary,
)
from tests.golden.tool_state import SOURCE_OPTIONS, bundle_settings, migrate
from tests.golden.transcripts import Transcript, await_transcript, mismatches, send
from tests.golden.upgraded import EXPORT_CHECKPOINT, ITEMS
from tests.support import eventually
from tests.support.differential import redis_server
from tests.support.markers import files_with

ARCHIVES = sorted(FOLDER.glob("release-*.zip"))


def since(version: str, between: Sequence[pytest.MarkDecorator] = ()) -> pytest.MarkDecorator:
    """Run a test on the archives of this release and the later ones. `between` marks all but the oldest and newest."""
    archives = ARCHIVES[ARCHIVES.index(FOLDER / f"release-{version}.zip") :]
    cases = [pytest.param(path, id=path.stem, marks=between if path in archives[1:-1] else ()) for path in archives]
    return pytest.mark.parametrize("expected", cases, indirect=True)


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.stem)
def expected(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    """Extract an archive into `tmp_path` and return its expected contents."""
    with zipfile.ZipFile(request.param) as archive:
        archive.extractall(tmp_path)
        return json.loads(archive.read("expected.json"))


def test_every_release_has_an_archive() -> None:
    assert [path.stem.removesuffix(".0") for path in ARCHIVES] == [f"release-{each}" for each in RELEASES]


def test_node_directories_open_with_all_data(expected: dict[str, Any], tmp_path: Path) -> None:
    replicas: Counter[str] = Counter()
    for name, contents in expected["nodes"].items():
        with open_database(tmp_path / "region" / name / "data") as db:
            assert show(db) == contents
            assert db.verify().ok
        replicas.update(list(contents["keys"]))
    live = {command.split()[1] for command, reply in expected["replies"].items() if reply is not None}
    assert live <= set(replicas)
    assert list(replicas.values()) == [REPLICAS] * expected.get("key_count", len(live))


def test_backup_is_restored(expected: dict[str, Any], tmp_path: Path) -> None:
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    with open_database(tmp_path / "restored", now_ms=NOW_MS + 1000) as db:
        assert show(db) == expected["backup"]
        assert db.verify().ok


def test_batches_are_applied(expected: dict[str, Any], tmp_path: Path) -> None:
    with open_database(tmp_path / "receiver", now_ms=expected.get("written_at_ms", NOW_MS) + 1000) as db:
        for path in sorted((tmp_path / "batches").iterdir()):
            db.apply(path.read_bytes())
        assert show(db)["keys"] == expected["batches"]


@pytest.mark.parametrize("version", ["1", "2"])
def test_tokens_are_decoded(expected: dict[str, Any], version: str) -> None:
    key = TOKEN_KEY if version == "2" else None
    assert decode_token(expected["tokens"][version].encode(), [key]) == dict(expected["token_positions"])


def keep_identity(data: Path) -> None:
    """Make an extracted directory open as the original store, as in an upgrade in place, instead of as a copy."""
    (data / "LOCK").touch()
    path = data / "IDENTITY"
    path.write_bytes(encode_identity(decode_identity(path.read_bytes(), str(path))._replace(place=place_of(str(data)))))


def check_features(node: Node, expected: dict[str, Any], transcript: Transcript) -> None:
    """Check the keys of all databases, the scripts, the users, the indexes and the cluster setting."""
    assert mismatches(node, transcript) == []
    await_transcript(node, expected.get("searches", []))
    assert key_count(node) == expected["key_count"]
    assert json.loads(http_get(node.http_port, "/v1/config")[1])["settings"]["buckets"]["cart:"]["policy"] == "siblings"


def check_feeds(node: Node, expected: dict[str, Any]) -> None:
    """Check that each cursor resumes with the keys that changed after it."""
    for feed in expected["feeds"]:
        assert changed_keys(node, feed["database"], feed["cursor"])[0] == feed["keys"]


def check_consumer_group(node: Node) -> None:
    """Check that a group delivers the remaining entries once, and still has its pending ones."""
    for key in ("table:db0:stream", "wal:db0:stream"):
        delivered, acknowledged = send(
            node, f"XREADGROUP GROUP billing third STREAMS {key} >", f"XACK {key} billing 2-1 3-1 4-1"
        )
        assert ([entry for entry, _ in delivered[key]], acknowledged) == (["5-1", "7-1"], 2)


def check_default_hash(node: Node, sketch: str, name: str) -> None:
    """Check that a new sketch of ITEMS has the hash function of a stored one, so that their union has no more."""
    with node.client() as connection:
        count = connection.pfcount(sketch)
        assert count == pytest.approx(len(ITEMS), abs=2)
        connection.pfadd(f"{{{sketch}}}:{name}", *ITEMS)
        assert connection.pfcount(sketch, f"{{{sketch}}}:{name}") == count


def finalize(node: Node) -> None:
    run_cli("upgrade", "finalize", f"--node={HOST}:{node.http_port}", cwd=node.folder)


def check_import_resumes(node: Node, expected: dict[str, Any], source_folder: Path) -> None:
    """Check that an import replays the commands after its checkpoint, and copies nothing again."""
    [checkpoint] = [reply for command, reply in expected["replies"].items() if "everwrite:import:" in command]
    with redis_server(source_folder, *SOURCE_OPTIONS) as server, client(server.port) as source, node.client() as target:
        # The key names the source's port, which differs in each run.
        key = f"everwrite:import:{HOST}:{server.port}"
        target.mset({key: checkpoint, "imported": 100})
        assert source.incr("imported") == 3
        run_cli("import", f"redis://{HOST}:{server.port}", f"--to=redis://{HOST}:{node.redis_port}", cwd=node.folder)
        assert target.mget(key, "imported") == [None, b"101"]


@pytest.mark.slow
@since("0.1.0", between=[pytest.mark.soak])
@pytest.mark.xdist_group("cluster")
def test_nodes_start_and_serve_every_key(expected: dict[str, Any], tmp_path: Path) -> None:
    region = golden_region(tmp_path)
    for node in region.nodes:
        (tmp_path / "region" / node.name / "data").rename(node.folder / "data")
        node.options.append("--request-timeout-ms=30000")
        if "feeds" in expected:
            # Copies refill their partitions from each other, which expires the cursors.
            keep_identity(node.folder / "data")
    replies = expected["replies"]
    try:
        region.start()
        for node, token in zip(region.nodes, cycle(["NONE", *expected["tokens"].values()])):
            assert ring_summary(node) == expected["ring"]
            with node.client(single_connection_client=True, decode_responses=True) as connection:
                connection.execute_command("EW.TOKEN", token)
                assert read_keys(connection, list(replies)) == replies
        if "transcript" in expected:
            assert all(expected["placement"].items() <= placement_of(node).items() for node in region.nodes)
            check_features(region.nodes[0], expected, expected["transcript"])
            check_feeds(region.nodes[1], expected)
            check_consumer_group(region.nodes[2])
        for count, node in enumerate(region.nodes, int(replies["GET table:0:counter"]) + 1):
            with node.client() as connection:
                connection.incr("table:0:counter")
                assert int(connection.get("table:0:counter")) == count
        if "upgraded" in expected:
            check_default_hash(region.nodes[0], "sketch:redis", "before")
            region.wait_connected()
            finalize(region.nodes[0])
            for node in region.nodes:
                check_default_hash(node, "sketch:redis", node.name)
    finally:
        region.end()


@pytest.mark.slow
@since("0.2", between=[pytest.mark.soak])
@pytest.mark.xdist_group("cluster")
def test_repository_is_restored_and_the_import_resumes(expected: dict[str, Any], tmp_path: Path) -> None:
    # A restore leaves out the cache of the scripts that EVAL has seen.
    transcript = [step for step in expected["transcript"] if " seen" not in str(step[1])]
    with running_node(tmp_path, "--durability=os") as node:
        run_cli("restore", "repository", f"--node={HOST}:{node.wait_ready().http_port}", "--config", cwd=tmp_path)
        with node.client(decode_responses=True) as connection:
            assert read_keys(connection, list(expected["replies"])) == expected["replies"]
        check_features(node, expected, transcript)
        check_consumer_group(node)
        check_import_resumes(node, expected, tmp_path / "source")


@since("0.2")
def test_node_backup_is_restored_with_the_node_state(expected: dict[str, Any], tmp_path: Path) -> None:
    everwrite.restore(tmp_path / "node-backup", tmp_path / "restored")
    for name in ("ring", "ring-votes", "config-votes", "features", "bootstrap"):
        assert (tmp_path / "restored" / name).read_bytes() == (tmp_path / "region/local-0/data" / name).read_bytes()
    with open_database(tmp_path / "restored") as db:
        assert show(db) == expected["nodes"]["local-0"]
        assert db.verify().ok


@pytest.mark.slow
@since("0.2")
def test_interrupted_migration_is_finished(expected: dict[str, Any], tmp_path: Path) -> None:
    folder = tmp_path / "migration"
    contents = {key: shown for node in expected["nodes"].values() for key, shown in node["keys"].items()}
    *waiting, _finished = sorted(expected["migration"])
    horizons = []
    for name in expected["nodes"]:
        with open_database(tmp_path / "region" / name / "data") as db:
            horizons += [(f"{origin:016x}", timestamp) for origin, timestamp in db.horizon.items()]

    def with_horizons(shown: dict[str, Any]) -> dict[str, Any]:
        """A state that leaves a store has that store's horizon in its context."""
        return shown | {"context": dict(sorted([*shown["context"].items(), *horizons]))}

    migrate(folder, [folder / name for name in waiting])
    for name, keys in expected["migration"].items():
        with open_database(folder / name) as db:
            found = {key: with_horizons(shown) for key, shown in show(db)["keys"].items()}
            assert found == {key: with_horizons(contents[key]) for key in keys}
            assert db.verify().ok


@since("0.2")
def test_sink_reads_its_checkpoint(expected: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    kafka, record, end = mock.Mock(), mock.Mock(), mock.Mock()
    record.error.return_value, record.value.return_value = None, expected["sink_checkpoint"].encode()
    end.error().code.return_value = kafka.KafkaError._PARTITION_EOF
    kafka.Consumer().get_watermark_offsets.return_value = (0, 1)
    kafka.Consumer().poll.side_effect = [record, end]
    for name in ("confluent_kafka", "confluent_kafka.admin"):
        monkeypatch.setitem(sys.modules, name, kafka)
    checkpoint = Topics({}, "changes").read_checkpoint()
    # `check_feeds` resumes from this cursor.
    [cursor] = [feed["cursor"] for feed in expected["feeds"] if feed["database"] == 1]
    assert (checkpoint.cursor, checkpoint.prefix, checkpoint.database) == (cursor, b"wal:", 1)


@pytest.mark.slow
@since("0.2")
def test_cluster_directory_keeps_its_founders(expected: dict[str, Any], tmp_path: Path) -> None:
    # The archive has no secrets: its certificate authority would expire.
    certs.init_authority(tmp_path / "shop", cluster="shop")
    certs.add_token_key(tmp_path / "shop")
    (tmp_path / "shop" / "password").write_text("password of the test\n", encoding="ascii")
    run_cli("cluster", "init", "shop.toml", cwd=tmp_path)
    settings = bundle_settings(tmp_path / "shop")
    assert [name for name, each in settings.items() if each.get("join")] == ["eu-2"]
    for name, released in expected["bundles"].items():
        assert {setting: settings[name].get(setting) for setting in released} == released


@since("0.3")
def test_tenures_and_seals_are_decoded(expected: dict[str, Any], tmp_path: Path) -> None:
    with open_database(tmp_path / "region/local-0/data") as db:
        stored = db.system_items(b"tenures/")
    ledgers = [msgspec.msgpack.decode(value, type=tuple[TenureNews, Commits])[0] for _, value in stored]
    assert any(ledger.tenures and ledger.seals for ledger in ledgers)


@pytest.mark.slow
@since("0.3", between=[pytest.mark.soak])
@pytest.mark.xdist_group("cluster")
def test_moved_databases_are_served_and_handed_back(expected: dict[str, Any], tmp_path: Path) -> None:
    with ownership.three_regions(tmp_path) as regions:
        for [node] in (region.nodes for region in regions):
            keep_identity((tmp_path / "ownership" / node.name / "data").rename(node.folder / "data"))
        former, holder, _ = nodes = ownership.start(regions)
        for node in nodes:
            await_transcript(node, expected["ownership"]["transcripts"][node.name])
        eventually(lambda: ownership.late_writes(holder, former.region) == expected["ownership"]["late"])
        await_transcript(holder, ownership.in_database(ownership.TAKEN_OVER, [["SET upgraded yes", "OK"]]))
        ownership.operate(holder, f"database hand-back {ownership.REGIONAL} {former.region}")
        await_transcript(former, ownership.in_database(ownership.REGIONAL, [["GET upgraded", "yes"]]))
        await_transcript(former, expected["ownership"]["transcripts"][former.name])


@since("0.4")
def test_the_nodes_have_packed_tables(expected: dict[str, Any], tmp_path: Path) -> None:
    for name in expected["nodes"]:
        found = manifest.decode((tmp_path / "region" / name / "data/tables/manifest").read_bytes(), name)
        assert found.tables
        assert found.version > manifest.VERSION_UNPACKED


@pytest.mark.slow
@since("0.4")
@pytest.mark.xdist_group("cluster")
def test_residency_and_erasures_stay_in_force(expected: dict[str, Any], tmp_path: Path) -> None:
    with ownership.three_regions(tmp_path) as regions:
        for [node] in (region.nodes for region in regions):
            keep_identity((tmp_path / "residency" / node.name / "data").rename(node.folder / "data"))
        allowed, _, excluded = nodes = ownership.start(regions)
        eventually(lambda: residency.rules_hold(allowed))
        for now, then in zip(residency.erasures(excluded), expected["residency"]["erasures"], strict=True):
            assert then.items() <= now.items()
        # The restore brings the deleted key back, and must skip the erased ones.
        assert send(allowed, "DEL eu:before") == [1]
        options = "--existing=overwrite", residency.key_option(tmp_path), f"--node={HOST}:{allowed.http_port}"
        run_cli("restore", "encrypted", "--from-region=a", *options, cwd=tmp_path)
        eventually(regions[0].quiet)
        for node in nodes:
            await_transcript(node, expected["residency"]["transcripts"][node.name])
    for node in nodes:
        assert bool(files_with(node.folder, residency.RESTRICTED.encode())) is (node is not excluded)
        assert not files_with(node.folder, residency.ERASED.encode())


@pytest.mark.slow
@since("0.4")
@pytest.mark.xdist_group("cluster")
def test_encrypted_backup_is_restored(expected: dict[str, Any], tmp_path: Path) -> None:
    assert not files_with(tmp_path / "encrypted", residency.RESTRICTED.encode())
    with running_node(tmp_path, "--durability=os", "--region=a") as node:
        options = "--no-config", residency.key_option(tmp_path), f"--node={HOST}:{node.wait_ready().http_port}"
        ownership.operate(node, "config set buckets.local:.scope=regional")
        run_cli("restore", "encrypted", "--from-region=a", *options, cwd=tmp_path)
        assert mismatches(node, expected["residency"]["backup"]) == []


@since("0.5")
def test_split_tables_open_with_all_data(expected: dict[str, Any], tmp_path: Path) -> None:
    found = manifest.decode((tmp_path / "upgraded/data/tables/manifest").read_bytes(), "manifest")
    assert max(Counter(table.run_id for table in found.tables).values()) > 1
    with open_database(tmp_path / "upgraded/data") as db:
        assert show(db)["keys"] == expected["upgraded"]["keys"]
        assert db.verify().ok


@pytest.mark.slow
@since("0.5")
@pytest.mark.xdist_group("cluster")
def test_an_upgraded_node_keeps_both_hashes_and_its_default(expected: dict[str, Any], tmp_path: Path) -> None:
    for stage in ("unfinalized", "finalized"):
        with running_node(tmp_path / "upgraded") as node, node.wait_ready().client() as connection:
            for key, count in expected["upgraded"]["counts"].items():
                assert (connection.pfadd(key, *ITEMS), connection.pfcount(key)) == (0, count)
            check_default_hash(node, "sketch:everwrite", stage)
            finalize(node)
            check_default_hash(node, "sketch:everwrite", f"{stage}, running")


@pytest.mark.slow
@since("0.5")
@pytest.mark.xdist_group("cluster")
def test_a_live_export_resumes(expected: dict[str, Any], tmp_path: Path) -> None:
    keep_identity(tmp_path / "upgraded/data")
    (tmp_path / "target").mkdir()
    with (
        running_node(tmp_path / "upgraded") as node,
        redis_server(tmp_path / "target") as server,
        client(server.port) as target,
    ):
        # A new copy would overwrite `exported`.
        target.mset({EXPORT_CHECKPOINT: expected["upgraded"]["checkpoint"], "exported": "kept", "changed": 2})
        target.config_resetstat()  # as after a restart: the export refuses a target with writes of another client
        addresses = f"--node={HOST}:{node.wait_ready().http_port}", f"--to=redis://{HOST}:{server.port}"
        run_cli("export", *addresses, "--no-verify", cwd=tmp_path)
        assert target.mget(EXPORT_CHECKPOINT, "exported", "changed") == [None, b"kept", b"3"]


@pytest.mark.slow
@since("0.6")
def test_records_filters_and_history_open_whole(expected: dict[str, Any], tmp_path: Path) -> None:
    folder = tmp_path / "witnessed"
    stored = manifest.decode((folder / "a-0/data/tables/manifest").read_bytes(), "manifest")
    assert stored.version >= manifest.VERSION_LIFETIMES
    assert files_with(folder / "b-0/data/wal", witnessed.STATE_RECORD_MARKER)
    found = witnessed.stored_contents(folder, expected["written_at_ms"])
    assert found == expected["witnessed"]["nodes"]
    for node in found.values():
        recorded = {name for name, (events, samples, _) in node["history"].items() if events and samples}
        assert recorded == {"a/a-0", "b/b-0", "b/b-1"}


@pytest.mark.soak
@since("0.6")
@pytest.mark.xdist_group("cluster")
def test_a_cluster_with_a_witness_serves_all_and_fails_over(expected: dict[str, Any], tmp_path: Path) -> None:
    then = expected["witnessed"]
    with witnessed.witnessed_regions(tmp_path) as (regions, witness):
        for node in (node for region in regions for node in region.nodes):
            keep_identity((tmp_path / "witnessed" / node.name / "data").rename(node.folder / "data"))
        (tmp_path / "witnessed" / witness.name / "data").rename(witness.folder / "data")
        checkpoints = read_files(tmp_path, "?-?/data/indexes/*")
        witness.launch()
        home, successor, _ = nodes = witnessed.start(regions)
        for node in nodes:
            await_transcript(node, then["transcript"])
            for now, before in zip(witnessed.transfers(node), then["transfers"], strict=True):
                assert before.items() <= now.items()
            assert "event=checkpoint" not in node.background.output()
        if unicodedata.unidata_version == then["unicode"]:  # another one rebuilds the indexes
            assert read_files(tmp_path, "?-?/data/indexes/*") == checkpoints != {}
        eventually(lambda: witnessed.witness_votes(home), seconds=60)
        assert witnessed.document(home, "/v1/config")["version"] == then["config_version"]
        eventually(lambda: "failover" not in witnessed.document(home, "/v1/cluster")["failing_checks"], seconds=60)
        home.end()
        eventually(lambda: send(successor, "SET homed:key moved GET") == ["kept"], seconds=90)
