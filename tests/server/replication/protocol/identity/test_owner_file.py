"""Which data directories a node refuses as another node's, and which may change their owner."""

import shutil

import msgspec
import pytest

from everwrite.api.database import open_database
from everwrite.errors import ConfigError
from everwrite.server.common.placement.file import RingFile, encode_rings
from everwrite.server.common.placement.residency import Phase, ResidencyPlan, Rule
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.common.settings.certs import node_certs
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.replication.protocol.identity.owner_file import OwnerFile
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.residency import Progress
from tests.support import data_directories
from tests.support.data_directories import no_answers

OTHERS = [{"region": "us", "node": "us-0"}, {"node": "eu-1"}, {"cluster": "staging"}]


def start(data, *, meets_peer=False, **names):
    """What a node does with the file. Returns the store id."""
    names = {"cluster": "shop", "region": "eu", "node": "eu-0"} | names
    owner = OwnerFile(NodeConfig(data=data, certs=node_certs(data.parent, names["node"]), **names))
    owner.check()
    with open_database(data, "os", background=False, ask_peers=no_answers, segment_bytes=1 << 16) as store:
        owner.claim(store)
        announce_origin(store, Identity(**names))
        if meets_peer:
            owner.note_peer()
        return store.store_id


def save_rings(data, **regions):
    rings = [initial_ring(region, [*map(RingNode, nodes)], 16, 3) for region, nodes in regions.items()]
    RingFile(data, "ring").save(encode_rings(rings))


def contents(data):
    return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}


@pytest.fixture
def member(tmp_path):
    start(data := tmp_path / "data", meets_peer=True)
    save_rings(data, eu=["eu-0", "eu-1"], us=["us-0"])
    return data


@pytest.mark.parametrize("names", OTHERS)
@pytest.mark.parametrize("state", ["in place", "moved", "damaged"])
def test_a_members_directory_is_refused_unchanged(member, names, state):
    if state == "moved":
        data_directories.reattach(member)
    elif state == "damaged":
        (member / "IDENTITY").write_bytes(b"damaged")
    before = contents(member)
    with pytest.raises(ConfigError, match="belongs to node eu/eu-0 of the cluster 'shop', but was started as") as error:
        start(member, **names)
    assert all(name in str(error.value).partition("started as")[2] for name in names.values())
    assert contents(member) == before


def test_a_directory_without_the_file_learns_its_owner(member):
    RingFile(member, "owner").remove()
    start(member, node="eu-1")
    with pytest.raises(ConfigError, match="belongs to node eu/eu-1"):
        start(member)


@pytest.mark.sample(default=3)
@pytest.mark.parametrize("names", OTHERS)
@pytest.mark.parametrize("past", ["embedded", "alone", "never connected", "removed", "copy"])
def test_other_directories_change_their_owner(tmp_path, names, past):
    data = tmp_path / "data"
    if past == "embedded":
        open_database(data, "os").close()
    else:
        start(data, meets_peer=past in ("removed", "copy"))
        save_rings(data, eu={"alone": ["eu-0"], "removed": ["eu-1", "eu-2"]}.get(past, ["eu-0", "eu-1"]))
    before = data_directories.identity_of(data).store_id
    if past == "copy":
        data = shutil.copytree(data, tmp_path / "copy")
    assert (start(data, **names) == before) == (past != "copy")


def test_clones_of_a_lone_nodes_disk_become_different_stores(tmp_path):
    before = start(data := tmp_path / "data")
    save_rings(data, eu=["eu-0"])
    data_directories.reattach(data)
    assert start(data, node="eu-1") != before


def test_a_copy_takes_no_restricted_keys_to_another_region(member, tmp_path):
    rules = (Rule(0, b"eu:", ("eu",)),)
    with open_database(member, "os") as store:
        progress = Progress("eu/eu-0", plan=ResidencyPlan(1, Phase.DONE, (), rules, rules))
        store.system_set(b"residency/%012x" % store.store_id, msgspec.msgpack.encode(progress))
    copy = shutil.copytree(member, tmp_path / "copy")
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"data of node eu/eu-0 .* as node us/us-0 .* residency rules"):
            start(copy, region="us", node="us-0")
    start(copy, node="eu-1")
