"""The cluster version on a simulated network. tests/compat runs it beside real releases."""

import msgspec
import pytest

from everwrite.errors import FormatError, ReadOnlyError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.ring import PARTITIONS, RingNode, initial_ring
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE, Release, software_version
from everwrite.server.replication.protocol.effects import Close
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.version_file import load_version, save_version
from everwrite.server.replication.protocol.wire.codec import encode_frame
from everwrite.server.replication.protocol.wire.messages import Basis, Hello, Version
from tests.support.replication import Network, RingMemory

CHAIN = {"us": ["eu"], "eu": ["us", "ap"], "ap": ["eu"]}
NEXT = Release(RELEASE.major, RELEASE.minor + 1)
PREVIOUS = Version(PREVIOUS_RELEASE, Basis.ESTABLISHED)
FEATURES_OF_0_4 = 0x0B55_2BFF


class Cluster(Network):
    """A node's region is the first two letters of its name. The `upgraded` nodes begin with `stored` in their file."""

    def __init__(self, upgraded=(), joining=(), stored=PREVIOUS):
        super().__init__()
        self.files, self.joining, self.ring_setup = {}, joining, self._setup
        for name in upgraded:
            self.files.setdefault(name, RingMemory()).save(msgspec.msgpack.encode(stored))

    def _setup(self, node):
        near = [RingNode(f"{name}-0") for name in sorted([node.name, *node.peers]) if name[:2] == node.name[:2]]
        ring, file = initial_ring(node.name[:2], near, PARTITIONS, 3), self.files.setdefault(node.name, RingMemory())
        return RingSetup(ring, storage=node.ring_memory, version=file, joins=node.name in self.joining)

    def start(self, **peers_by_node):
        for name, peers in peers_by_node.items():
            self.region_of |= {each: each[:2] for each in (name, *peers)}
            self.add(name, peers)
        self.run(10.0)
        return self

    def restart(self, name):
        self.nodes[name].halt()
        self.nodes[name].boot()
        self.run(10.0)

    def finalize(self, name):
        node = self.nodes[name]
        node.replicator.version.finalize(self.now)
        node.perform(node.replicator.part_changed(self.now))
        self.run(1.0)

    def finalized(self):
        return {name for name, file in self.files.items() if load_version(file).release == RELEASE}

    def greet(self, *messages, **fields):
        """Connect a peer to `us`, and return the effects."""
        node, ring = self.nodes["us"], initial_ring("xx", [RingNode("a"), RingNode("b")], PARTITIONS, 3).encode()
        connection, _ = node.replicator.accepted(self.now, Identity("test", "xx", "a"))
        hello = Hello(1, "test", "xx", "a", 99, 99 << 16, node.clock_ms(), {}, ring=ring, **fields)
        frames = map(encode_frame, (hello, *messages))
        return [effect for frame in frames for effect in node.replicator.received(self.now, connection, frame)]


def refusal(effects):
    return "".join(each.reason for each in effects if isinstance(each, Close))


def test_the_release_is_that_of_the_package():
    assert software_version().startswith(f"{RELEASE}.")


def test_a_single_new_node_starts_finalized():
    assert Cluster().start(us=[]).finalized() == {"us"}


@pytest.mark.parametrize("last", ["us2", "eu"])
def test_a_new_cluster_is_finalized_once_its_nodes_have_met(last):
    cluster = Cluster().start(us=[last])
    cluster.restart("us")
    assert cluster.finalized() == set()
    assert cluster.start(**{last: ["us"]}).finalized() == {"us", last}


def test_only_the_operator_ends_an_upgrade_and_the_order_reaches_every_node():
    cluster = Cluster(CHAIN).start(**CHAIN)
    assert cluster.finalized() == set()
    cluster.nodes["ap"].halt()
    cluster.finalize("us")
    assert cluster.finalized() == {"us", "eu"}
    cluster.nodes["us"].halt()
    cluster.restart("eu")
    cluster.restart("ap")
    assert cluster.finalized() == set(CHAIN)


def test_an_empty_region_adopts_the_version_of_an_upgrade():
    cluster = Cluster(["us"]).start(eu1=["eu2", "us"], eu2=["eu1", "us"]).start(us=["eu1", "eu2"])
    assert {load_version(file) for file in cluster.files.values()} == {PREVIOUS}


def test_added_regions_found_no_cluster():
    assert Cluster(joining=["us", "eu"]).start(us=["eu"], eu=["us"]).finalized() == set()


def test_a_separately_founded_node_does_not_end_an_upgrade():
    cluster = Cluster(["us"]).start(eu=[]).start(us=["eu"])
    [peer] = cluster.nodes["us"].replicator.peers
    assert cluster.finalized() == {"eu"}
    assert "everwrite upgrade finalize" in peer.last_error[1]
    cluster.finalize("us")
    cluster.run(30.0)
    assert peer.receiver.session.hello is not None


@pytest.mark.parametrize(("upgraded", "finalized"), [((), set(CHAIN)), (CHAIN, set())])
def test_a_node_that_has_lost_its_file_gets_the_version_back(upgraded, finalized):
    cluster = Cluster(upgraded).start(**CHAIN)
    cluster.files["us"].data = None
    cluster.restart("us")
    assert cluster.finalized() == finalized


def test_a_cluster_without_stored_versions_is_an_unfinalized_upgrade():
    cluster = Cluster().start(**CHAIN)
    for name, node in cluster.nodes.items():
        node.halt()
        cluster.files[name].data = None
    for name in CHAIN:
        cluster.restart(name)
    assert "everwrite upgrade finalize" in refusal(
        cluster.greet(release=RELEASE, version=Version(RELEASE, Basis.ESTABLISHED))
    )
    assert cluster.finalized() == set()


@pytest.mark.sample(default=2)
@pytest.mark.parametrize(
    ("stored", "has_old_sketches"),
    [
        pytest.param(3071, True, id="stopped on 0.3"),
        pytest.param(FEATURES_OF_0_4, True, id="stopped on 0.4, or not finalized on 0.5"),
        pytest.param([[0, 5], Basis.FINALIZED], True, id="upgraded to 0.5"),
        pytest.param([[0, 5], Basis.ESTABLISHED], False, id="founded on 0.5"),
        pytest.param([[0, 4], Basis.ESTABLISHED], True, id="stopped on 0.4, and not finalized on 0.6"),
        pytest.param([[0, 4], Basis.ASSUMED], True, id="stopped on 0.1, and started on 0.6"),
        pytest.param([[0, 6], Basis.FINALIZED, True], True, id="upgraded to 0.6"),
        pytest.param([[0, 6], Basis.ESTABLISHED], False, id="founded on 0.6"),
    ],
)
def test_the_default_hash_outlasts_finalizing_and_reaches_later_nodes(stored, has_old_sketches):
    def seen():
        return {node.replicator.version.current.has_old_sketches for node in cluster.nodes.values()}

    cluster = Cluster(["us"], stored=stored).start(us=["eu", "ap"], eu=["us"])
    assert seen() == {has_old_sketches}
    for name in ("eu", "us"):
        cluster.finalize(name)
    cluster.restart("us")
    assert cluster.start(ap=["us"]).finalized() == {"us", "eu", "ap"}
    assert seen() == {has_old_sketches}


@pytest.mark.parametrize("version", [Release(0, 4), PREVIOUS_RELEASE], ids=["its first hello", "a later one"])
def test_new_nodes_of_two_releases_found_a_cluster_of_the_older_one(version):
    cluster = Cluster().start(us=["xx"])
    assert not refusal(cluster.greet(release=PREVIOUS_RELEASE, version=Version(version, Basis.NEW)))
    assert load_version(cluster.files["us"]) == PREVIOUS


def test_a_version_that_cannot_be_stored_is_not_used(monkeypatch):
    def full(*_arguments):
        raise ReadOnlyError("the disk is full")

    cluster = Cluster(CHAIN).start(**CHAIN)
    monkeypatch.setattr(cluster.files["us"], "save", full)
    with pytest.raises(ReadOnlyError):
        cluster.finalize("us")
    cluster.finalize("eu")
    assert cluster.nodes["us"].replicator.version.current.release == PREVIOUS_RELEASE
    monkeypatch.undo()
    cluster.run(30.0)
    assert cluster.finalized() == set(CHAIN)


@pytest.mark.parametrize("hello", [{}, {"release": Release(0, 5), "version": Version(Release(0, 5), Basis.FINALIZED)}])
def test_an_old_peer_is_refused_with_the_upgrade_path(hello):
    text = refusal(Cluster(["us"], stored=FEATURES_OF_0_4).start(us=[]).greet(**hello))
    assert f"xx/a runs a release before {PREVIOUS_RELEASE}" in text
    assert f"first run {PREVIOUS_RELEASE} on every node" in text


@pytest.mark.parametrize(
    "version", [Version(Release(0, 4), Basis.ESTABLISHED), Version(Release(0, 5), Basis.FINALIZED)]
)
def test_an_unfinalized_peer_is_refused_and_the_node_can_return_to_it(version):
    cluster = Cluster(["us"], stored=version).start(us=["xx"])
    text = refusal(cluster.greet(release=PREVIOUS_RELEASE, version=version))
    assert f"xx/a has cluster version {version.release}" in text
    assert "everwrite upgrade finalize" in text
    cluster.run(10.0)
    assert cluster.files["us"].data == msgspec.msgpack.encode(version)


def test_the_previous_release_is_a_peer_until_the_upgrade_is_finalized():
    cluster, version = Cluster(["us"]).start(us=[]), PREVIOUS
    assert not refusal(cluster.greet(release=PREVIOUS_RELEASE, version=version))
    replicator = cluster.nodes["us"].replicator
    assert replicator.version.current == version
    replicator.version.finalize(cluster.now)
    assert "is finalized" in refusal(replicator.part_changed(cluster.now))
    assert "is finalized" in refusal(cluster.greet(release=PREVIOUS_RELEASE, version=version))


def test_the_next_release_is_a_peer_until_it_is_finalized():
    assert not refusal(Cluster().start(us=[]).greet(release=NEXT, version=Version(RELEASE, Basis.FINALIZED)))
    assert "upgrade it" in refusal(Cluster().start(us=[]).greet(release=NEXT, version=Version(NEXT, Basis.FINALIZED)))


@pytest.mark.parametrize("stored", [3071, [[0, 4], Basis.ASSUMED], [[0, 5], Basis.FINALIZED]], ids=str)
def test_a_stopped_cluster_is_raised_as_its_nodes_start_one_by_one(stored):
    cluster = Cluster(CHAIN, stored=stored)
    for name, peers in CHAIN.items():
        cluster.start(**{name: peers})
        assert cluster.nodes[name].replicator.version.current.release == PREVIOUS_RELEASE
    assert all(peer.receiver.session.hello for node in cluster.nodes.values() for peer in node.replicator.peers)
    for file in cluster.files.values():
        assert msgspec.msgpack.decode(file.data) == [[*PREVIOUS_RELEASE], Basis.ESTABLISHED, True]


def test_a_finalized_file_keeps_its_format_version_through_a_repair(tmp_path):
    save_version(file := RingFile(tmp_path, "features"), version := Version(RELEASE, Basis.FINALIZED))
    file.path.write_bytes(b"damaged")
    file.heal()
    assert (file.path.read_bytes()[8], load_version(file)) == (2, version)


def test_the_version_of_a_newer_release_is_reported_as_such():
    save_version(file := RingMemory(), Version(NEXT, Basis.FINALIZED))
    with pytest.raises(FormatError, match=f"newer release: its cluster version is {NEXT}"):
        load_version(file)
