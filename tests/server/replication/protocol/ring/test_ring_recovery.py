"""Directories of release 0.1.0 without their ring file: detection at start, and `everwrite ring recover`."""

from __future__ import annotations

import random
import zipfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from everwrite.api.database import open_database
from everwrite.errors import ConfigError, PeerError
from everwrite.server.common.placement.file import RingFile, decode_rings, encode_rings
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.common.settings.config import NodeConfig, Peer
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.ring.membership import Membership, RingSetup
from everwrite.server.replication.protocol.ring.ring_recovery import EPOCH_STEP, RingTraces
from everwrite.server.replication.protocol.ring.ring_setup import ring_setup
from everwrite.server.replication.protocol.wire.messages import RingNews
from tests.golden.make import FOLDER
from tests.server.tools.cmdline.test_cli import Command

# The archived region began with three nodes; local-3 was added with this weight.
WEIGHTS = {"local-0": 1.0, "local-1": 1.0, "local-2": 1.0, "local-3": 0.5}
FIRST = dict(list(WEIGHTS.items())[:3])


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A copy of the directory of local-0: a new store, as a restored one is."""
    with zipfile.ZipFile(FOLDER / "release-0.1.0.zip") as archive:
        archive.extractall(tmp_path, [name for name in archive.namelist() if name.startswith("region/local-0/")])
    return tmp_path / "region" / "local-0" / "data"


def saved_ring(data: Path) -> Ring:
    [ring] = decode_rings(RingFile(data, "ring").load() or b"")
    return ring


def start(data: Path, weights: dict[str, float], region: str = "local") -> RingSetup:
    """Do to the directory what the start of local-0 does."""
    peers = tuple(Peer(region, "host:1", name, weight) for name, weight in weights.items() if name != "local-0")
    with open_database(data, "os") as store:
        setup = ring_setup(NodeConfig(region=region, node="local-0", data=data, peers=peers, partitions=16), store)
        announce_origin(store, Identity("test", region, "local-0"))
    return setup


def test_a_missing_ring_is_noticed_at_every_start(data: Path, caplog: pytest.LogCaptureFixture) -> None:
    epoch = saved_ring(data).epoch
    RingFile(data, "ring").remove()
    for weights in (FIRST, FIRST, dict.fromkeys(WEIGHTS, 1.0)):
        setup = start(data, weights)
        assert (setup.initial, setup.lost and setup.lost.epoch) == (None, epoch)
    assert "run `everwrite ring recover`" in caplog.text


def test_a_configuration_that_places_the_data_as_before_is_enough(data: Path) -> None:
    lost = saved_ring(data)
    RingFile(data, "ring").remove()
    assert start(data, FIRST).lost is not None
    setup = start(data, WEIGHTS)
    assert setup.initial is not None
    assert [setup.initial.holdings(name) for name in WEIGHTS] == [lost.holdings(name) for name in WEIGHTS]
    assert not (data / "ring").exists()


def test_a_restored_directory_can_start_another_region(data: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert start(data, {}, "staging").initial is not None
    assert not (data / "ring").exists()
    assert "has only the partitions of that node" in caplog.text


def store_rings(data: Path, members: list[str], epoch: int = 1) -> None:
    """Store the rings that a node of a cluster of two regions has."""
    own = replace(initial_ring("local", map(RingNode, members), 16, 3), epoch=epoch)
    RingFile(data, "ring").save(encode_rings([own, initial_ring("far", [RingNode("far-0")], 16, 3)]))


@pytest.mark.parametrize("members", [["local-0"], ["other"], list(FIRST)])
def test_a_backup_of_an_unchanged_region_starts_alone(tmp_path: Path, members: list[str]) -> None:
    open_database(tmp_path, "os").close()
    store_rings(tmp_path, members)
    setup = start(tmp_path, {})
    assert list(setup.initial.nodes if setup.initial else ()) == ["local-0"]
    assert not (tmp_path / "ring").exists()


def test_a_rebuilt_store_keeps_the_ring_and_the_votes_despite_other_settings(tmp_path: Path) -> None:
    open_database(tmp_path, "os").close()
    store_rings(tmp_path, list(FIRST))
    RingFile(tmp_path, "ring-votes").save(b"vote")
    (tmp_path / "rebuilding").touch()
    start(tmp_path, WEIGHTS)
    assert (tmp_path / "ring").exists()
    assert RingFile(tmp_path, "ring-votes").load() == b"vote"


def test_a_backup_restored_with_its_settings_keeps_all_rings(tmp_path: Path) -> None:
    open_database(tmp_path, "os").close()
    store_rings(tmp_path, list(FIRST))
    before = (tmp_path / "ring").read_bytes()
    start(tmp_path, FIRST)
    assert (tmp_path / "ring").read_bytes() == before


@pytest.mark.parametrize(("members", "epoch"), [(list(WEIGHTS), 1), (list(FIRST), 5)])
def test_a_sharded_or_changed_ring_is_replaced_only_by_force(tmp_path: Path, members: list[str], epoch: int) -> None:
    open_database(tmp_path, "os").close()
    store_rings(tmp_path, members, epoch)
    with pytest.raises(ConfigError, match=r"far/far-0, local/local-1.*ring recover"):
        start(tmp_path, {})
    store_rings(tmp_path, ["local-0"], EPOCH_STEP)
    start(tmp_path, {})
    assert saved_ring(tmp_path).epoch == EPOCH_STEP


def test_the_first_ring_is_not_accepted_from_a_neighbour_with_an_empty_disk() -> None:
    lost = RingTraces(9, dict.fromkeys("abd"))
    setup = RingSetup(None, 16, lost=lost)
    membership = Membership(Identity("test", "eu", "a"), setup, PeerTable("eu", ()), {}, id, random.Random(0))
    link: Any = SimpleNamespace(session=SimpleNamespace(who="peer eu/c", identity=Identity("test", "eu", "c")))
    first, equivalent = (initial_ring("eu", map(RingNode, names), 16, 3) for names in ("abc", "abd"))
    with pytest.raises(PeerError, match="uses the first ring of region eu"):
        membership.handle(0.0, link, RingNews(first.encode()))
    membership.handle(0.0, link, RingNews(equivalent.encode()))
    assert membership.ring == equivalent


def test_recover_writes_only_a_ring_that_fits_the_data(
    data: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def recover(*more: str) -> str:
        members = [f"--member={name}=host:1" for name in FIRST]
        status, out, err = command.run("ring", "recover", data, "--region=local", "--partitions=16", *members, *more)
        assert bool(status) == bool(err)
        return " ".join((out + err).split())

    command, lost, fourth = Command(data.parent, monkeypatch, capsys), saved_ring(data), "--member=local-3=host:1"
    assert f"has ring {lost.epoch} of region local" in recover()
    RingFile(data, "ring").remove()
    assert "local-3 was a member" in recover()
    assert "local-3 held other partitions" in recover(fourth)
    assert "held other partitions" in recover(f"{fourth},weight=0.5,slot=other")
    assert "had 16 partitions" in recover(fourth, "--partitions=32")
    assert "no earlier ring of region eu" in recover("--region=eu")
    assert "two nodes have one name" in recover(fourth, fourth)
    assert not (data / "ring").exists()
    assert f"wrote ring {EPOCH_STEP}" in recover(f"{fourth},weight=0.5")
    assert [saved_ring(data).holdings(name) for name in WEIGHTS] == [lost.holdings(name) for name in WEIGHTS]
    assert start(data, FIRST).lost is None
    assert f"would write ring {2 * EPOCH_STEP}" in recover("--force", "--dry-run")
    assert saved_ring(data).epoch == EPOCH_STEP
    assert f"wrote ring {2 * EPOCH_STEP}" in recover("--force")
