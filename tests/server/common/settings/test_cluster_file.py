"""The cluster file, the bundles that `everwrite cluster` makes of it, and how later runs treat them."""

import json
import stat
from pathlib import Path

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.placement.replica_groups import grouped_ring
from everwrite.server.common.settings import bundles, certs
from everwrite.server.common.settings.client_tls import ClientTls
from everwrite.server.common.settings.cluster_file import parse_cluster
from everwrite.server.common.settings.config import load
from everwrite.server.replication.protocol.ring.ring_setup import ring_setup
from tests.server.services.web.routes.test_ring_routes import served
from tests.server.tools.cmdline.test_cli import Command

__all__ = ["served"]  # a fixture

FILE = """\
cluster = "shop"  # production

[regions.us]
us-0 = "10.0.1.10"
us-1 = { address = "us-1.db.example", rack = "b", redis_port = 6379 }

# Frankfurt
[regions.eu]
eu-0 = "2001:db8::1"

[settings]
partitions = 16
block_cache_bytes = "1GB"
"""


@pytest.fixture
def ew(tmp_path, monkeypatch, capsys):
    (tmp_path / "cluster.toml").write_text(FILE)
    return Command(tmp_path, monkeypatch, capsys)


def run(ew, command, *words):
    report = json.loads(ew.output("cluster", command, "cluster.toml", *words, "--output=json"))
    return {node["node"]: node["status"] for node in report["nodes"]}


def edit(old, new):
    text = Path("cluster.toml").read_text()
    assert old in text
    Path("cluster.toml").write_text(text.replace(old, new))


def config_of(node):
    return load(Path(f"shop/nodes/{node}/{node}.toml")).config


def contents():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def test_a_bundle_has_all_that_its_node_needs(ew):
    printed = ew.output("cluster", "init", "cluster.toml")
    bundle = Path("shop/nodes/us-1")
    names = {"ca.pem", "everwrite.service", "password", "tokens.key", "us-1.key", "us-1.pem", "us-1.toml"}
    assert {path.name for path in bundle.iterdir()} == names
    Path("shop/nodes/us-1").rename("elsewhere")
    loaded = load(Path("elsewhere/us-1.toml"))
    config = loaded.config
    assert certs.check_certs(config)
    ClientTls(config.tls, lambda _seconds: None)
    assert (config.host, config.redis_port, config.peer_address) == ("0.0.0.0", 6379, "us-1.db.example:7381")
    assert (config.rack, config.block_cache_bytes, config.join) == ("b", 1 << 30, False)
    assert [(peer.node, peer.address) for peer in config.peers] == [
        ("us-0", "10.0.1.10:7381"),
        ("eu-0", "[2001:db8::1]:7381"),
    ]
    assert loaded.origins["memtable_bytes"] == "default", "it depends on the memory of the node's machine"
    assert config_of("eu-0").peer_host == "::"
    assert ring_setup(config, None).initial == ring_setup(config_of("us-0"), None).initial
    password = config.password_file.read_text()
    assert password == Path("shop/password").read_text()
    assert len(password.strip()) == 64
    assert password.strip() not in printed
    for secret in ("shop/password", "shop/ca.key", "elsewhere/password", "elsewhere/us-1.key", "elsewhere/tokens.key"):
        assert stat.S_IMODE(Path(secret).stat().st_mode) == 0o600


@pytest.mark.slow
def test_a_later_run_changes_only_what_the_file_changes(ew, monkeypatch):
    assert set(run(ew, "init").values()) == {"created"}
    before = contents()
    assert set(run(ew, "init").values()) == {"unchanged"}
    assert contents() == before
    edit("redis_port = 6379", "redis_port = 6380")
    assert run(ew, "init") == {"us-0": "unchanged", "us-1": "updated", "eu-0": "unchanged"}
    edit("10.0.1.10", "10.0.1.99")
    run(ew, "init")
    assert config_of("us-1").peers[0].address == "10.0.1.99:7381"
    changed = {path.name for path, content in contents().items() if content != before[path]}
    assert changed == {
        "cluster.toml",
        "founders.json",
        "us-0.pem",
        "us-0.key",
        "us-0.toml",
        "us-1.toml",
        "eu-0.toml",
        "profile.json",
        "prometheus.yml",
    }
    monkeypatch.setattr(bundles, "RENEW_BEFORE", bundles.RENEW_BEFORE * 100)
    assert set(run(ew, "init").values()) == {"updated"}
    assert Path("shop/ca.key").read_bytes() == before[Path("shop/ca.key")]


@pytest.mark.slow
def test_later_nodes_join_and_the_first_ring_stays(ew):
    run(ew, "init")
    first_ring = ring_setup(config_of("us-0"), None).initial
    assert run(ew, "add-node", "us", "us-2=10.0.1.12,rack=1,weight=0.5,roles=data+api") == {"us-2": "created"}
    assert run(ew, "add-region", "ap", "ap-0=ap-0.example", "ap-1=ap-1.example") == {
        "ap-0": "created",
        "ap-1": "created",
    }
    added = 'us-2 = { address = "10.0.1.12", rack = "1", weight = 0.5, roles = ["data", "api"] }\n'
    assert Path("cluster.toml").read_text() == (
        FILE.replace("\n# Frankfurt", added + "\n# Frankfurt")
        + '\n[regions.ap]\nap-0 = "ap-0.example"\nap-1 = "ap-1.example"\n'
    )
    joiner = config_of("us-2")
    assert (joiner.join, joiner.auto_join, joiner.weight, config_of("ap-0").join) == (True, True, 0.5, False)
    edit("us-1 = ", 'us-3 = "10.0.1.13"\n# us-1 = ')
    assert run(ew, "init")["us-3"] == "created"
    assert [peer.node for peer in config_of("us-3").peers if peer.region == "us"] == ["us-0", "us-2"]
    assert config_of("us-3").auto_join
    assert ring_setup(config_of("us-0"), None).initial == first_ring


@pytest.mark.slow
def test_add_node_warns_of_sharding_and_asks_a_node_for_the_traffic(ew, served):
    run(ew, "init")
    assert "sharded" not in ew.output("cluster", "add-node", "cluster.toml", "eu", "eu-1=10.0.2.1", "eu-2=10.0.2.2")
    assert "are spares" in ew.output("cluster", "add-node", "cluster.toml", "eu", "eu-3=10.0.2.3")
    edit("[settings]", "[settings]\nspread = true")
    assert "eu will be sharded" in ew.output("cluster", "add-node", "cluster.toml", "eu", "eu-5=10.0.2.5")
    assert not served.asked
    item = {"database": 0, "command": "EVALSHA", "calls": 7, "seconds_ago": 1, "keys": [{"text": "a"}, {"text": "b"}]}
    served.node.traffic = {"items": [item], "missing": []}
    where = f"--node={served.address}"
    assert "EVALSHA" in ew.output("cluster", "add-node", "cluster.toml", "eu", "eu-4=10.0.2.4", where)
    before = contents()
    status, _, error = ew.run("cluster", "add-node", "cluster.toml", "us", "us-2=10.0.1.12", where)
    assert status != 0
    assert "is in region eu, not in us" in error
    assert contents() == before


@pytest.mark.slow
def test_a_region_that_was_removed_is_founded_anew(ew):
    run(ew, "init")
    edit('[regions.eu]\neu-0 = "2001:db8::1"', "")
    run(ew, "add-region", "eu", "eu-7=a")
    assert not config_of("eu-7").join


@pytest.mark.slow
def test_an_added_region_waits_for_the_cluster_while_a_first_region_is_left(ew):
    run(ew, "init")
    run(ew, "add-region", "ap", "ap-0=a")
    run(ew, "init")
    assert [config_of(node).join_cluster for node in ("us-0", "eu-0", "ap-0")] == [False, False, True]
    text = Path("cluster.toml").read_text()
    edit(text[text.index("[regions.us]") : text.index("[settings]")], "")
    run(ew, "add-region", "sa", "sa-0=b")
    assert [config_of(node).join_cluster for node in ("ap-0", "sa-0")] == [False, True]


def test_a_file_from_windows_keeps_its_form(ew):
    Path("cluster.toml").write_bytes(b"\xef\xbb\xbf" + b'cluster = "shop"\r\n[regions."us"] # x\r\nus-0 = "a"')
    run(ew, "init")
    run(ew, "add-node", "us", "us-1=b")
    assert Path("cluster.toml").read_bytes().endswith(b'# x\r\nus-0 = "a"\r\nus-1 = "b"\r\n')


def test_client_tls_and_the_password_can_be_the_operators(ew):
    Path("shop").mkdir()
    Path("shop/password").write_text("as-in-redis\n")
    edit("# production", '\nclient_tls = false\nclient_names = ["*.db.example"]')
    run(ew, "init")
    config = config_of("us-0")
    assert (config.tls, config.password_file.read_text()) == (None, "as-in-redis\n")
    assert certs.has_hosts(config.certs.cert, ["10.0.1.10", "*.db.example", *certs.DEFAULT_HOSTS])


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('cluster = "shop"', 'name = "shop"', "name: unknown key"),
        ('"shop"', '"../shop"', "cluster: '../shop' is invalid: must be a name"),
        ("[regions.eu]", "[region.eu]", "did you mean regions?"),
        ("[regions.eu]", "[regions.EU]", "regions.EU: the name of a region must be"),
        ('eu-0 = "2001:db8::1"', "", "regions.eu: must be a table with a line"),
        ('eu-0 = "2001:db8::1"', 'nodes = ["a", "b"]', "regions.eu.nodes: must be a host name"),
        ("eu-0", '"../x"', "the name of a node must be"),
        ("eu-0", "ca", "regions.eu.ca: this name is reserved"),
        ("eu-0", "tokens", "regions.eu.tokens: this name is reserved"),
        ("eu-0", "us-0", "node us-0 is in both us and eu"),
        ("10.0.1.10", "10.0.1.10:7381", "without a port"),
        ("10.0.1.10", "10.0.1.300", "regions.us.us-0: must be a host name"),
        ("10.0.1.10", "0.0.0.0", "regions.us.us-0: must be a host name"),
        ("10.0.1.10", "US-1.db.example", "nodes us-0 and us-1 both use us-1.db.example:7380"),
        ('"10.0.1.10"', "10.0.1.10", "line 4, column"),
        ("rack", "rak", "regions.us.us-1: rak: there is no such setting; did you mean rack?"),
        ('rack = "b"', "partitions = 32", "partitions: applies to all nodes"),
        ("6379", "7380", "regions.us.us-1: redis_port: 7380 is also http_port"),
        ("6379", "0", "node us-1 has port 0"),
        ("partitions = 16", "partitions = 17", "settings: partitions: 17 isn't a power of two"),
        ("partitions = 16", "join = true", "settings: join: is generated"),
        ("partitions = 16", 'roles = ["api"]', "regions.us: "),
        ("# production", '\nclient_names = "db"', "client_names: must be a list"),
    ],
)
def test_an_invalid_file_is_explained_once_and_nothing_is_written(ew, old, new, message):
    edit(old, new)
    assert ew.refusal(2, "cluster", "init", "cluster.toml").count(message) == 1


@pytest.mark.slow
def test_what_would_split_a_running_cluster_is_refused(ew):
    assert "is not a cluster directory" in ew.refusal(2, "cluster", "add-node", "cluster.toml", "us", "us-2=c")
    run(ew, "init")
    before = contents()
    for words, message in (
        ("add-node usa us-2=c", "has no region usa, only us, eu"),
        ("add-region us us-2=c", "has region us already"),
        ("add-node us eu-0=c", "has eu-0 already"),
        ("add-node us us-2=c us-2=d", "named twice"),
        ("add-node us c.example", "must be NODE=ADDRESS"),
        ("add-node us us-2=10.0.1.10", "both use 10.0.1.10:7379"),
        ("add-node us us-2=c,weight=NaN", "must be a number"),
    ):
        command, *rest = words.split()
        assert message in ew.refusal(2, "cluster", command, "cluster.toml", *rest)
    assert contents() == before
    for old, new, message in (
        ("partitions = 16", "partitions = 32", "partitions was 16"),
        ('rack = "b"', 'rack = "c"', "us-1 founded its region with weight 1, rack 'b'"),
        ('"shop"', '"other"', "belongs to cluster shop"),
    ):
        edit(old, new)
        assert message in ew.refusal(2, "cluster", "init", "cluster.toml", "--directory=shop")
        edit(new, old)
    Path("shop/password").unlink()
    assert "restore it from your copy" in ew.refusal(2, "cluster", "init", "cluster.toml")


def test_a_missing_client_tls_file_names_its_setting(ew):
    message = ew.refusal(2, "serve", "--tls-cert=db.pem", "--tls-key=db.key", "--redis-port=0", "--http-port=0")
    assert "db.pem: can't be read: No such file or directory; check the setting tls.cert" in message
    assert "everwrite certs" not in message


HOSTS = """\
cluster = "shop"
nodes_per_host = 2

[regions.us]
a = { address = "10.0.1.1", client_address = "a.example:6379" }
b = "10.0.1.2"
c = "10.0.1.3"
"""


@pytest.mark.slow
def test_one_line_runs_several_groups_on_the_same_hosts(ew):
    Path("cluster.toml").write_text(HOSTS)
    assert list(run(ew, "init")) == ["a", "a-2", "b", "b-2", "c", "c-2"]
    config = config_of("a-2")
    assert (config.redis_port, config.http_port, config.peer_address) == (7389, 7390, "10.0.1.1:7391")
    assert (config.client_address, config.data) == ("a.example:6389", Path("/var/lib/everwrite-2"))
    assert config.block_cache_bytes == config_of("a").block_cache_bytes == 256 << 20
    assert config.index_bytes == config_of("a").index_bytes == 512 << 20
    assert "StateDirectory=everwrite-2\n" in Path("shop/nodes/a-2/everwrite-2.service").read_text()
    ring = grouped_ring(ring_setup(config, None).initial)
    assert {frozenset(each.current) for each in ring.assignments} == {
        frozenset(("a", "b", "c")),
        frozenset(("a-2", "b-2", "c-2")),
    }
    assert run(ew, "add-node", "us", "d=10.0.1.4") == {"d": "created", "d-2": "created"}
    edit("nodes_per_host = 2", "nodes_per_host = 3")
    assert run(ew, "init")["a"] == "unchanged"
    assert (config_of("a-3").auto_join, config_of("a-3").rack) == (True, "a")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("= 2", "= 0", "must be a whole number from 1 to 21"),
        ("= 2", "= true", "must be a whole number from 1 to 21"),
        ('c = "10.0.1.3"', "", "region us needs 3 hosts in different racks, .* and has 2"),
        ('"10.0.1.3"', '{ address = "10.0.1.3", rack = "a" }', "region us needs 3 hosts in different racks"),
        ('"10.0.1.3"', '{ address = "10.0.1.2", redis_port = 1 }', "host 10.0.1.2 has several lines"),
        ("c = ", "b-2 = ", "node 2 of a host would be named b-2"),
        ("6379", "65530", "the ports of a-2 would be above 65535"),
    ],
)
def test_hosts_that_cannot_run_several_nodes_are_refused(old, new, message):
    with pytest.raises(ConfigError, match=f"nodes_per_host: {message}"):
        parse_cluster(HOSTS.replace(old, new), "cluster.toml")


@pytest.mark.slow
def test_a_witness_gets_a_bundle_without_client_secrets_and_the_nodes_name_it(ew):
    run(ew, "init")
    said = ew.output("cluster", "add-region", "cluster.toml", "tie", "tie-0=10.0.3.10,roles=witness")
    assert "everwrite config set replication.witness=tie@10.0.3.10:7381" in said
    files = {path.name for path in Path("shop/nodes/tie-0").iterdir()}
    assert files == {"ca.pem", "everwrite.service", "tie-0.key", "tie-0.pem", "tie-0.toml"}
    witness, node = (load(Path(f"shop/nodes/{name}/{name}.toml")).config for name in ("tie-0", "eu-0"))
    assert (witness.roles, witness.peers, witness.witness) == (("witness",), (), "none")
    assert (node.witness, {peer.region for peer in node.peers}) == ("tie@10.0.3.10:7381", {"us"})
    assert "tie" not in Path("shop/founders.json").read_text() + Path("shop/monitoring/prometheus.yml").read_text()


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ('w = { address = "w", roles = ["witness"] }\nx = "x"', "must be the only node of its region"),
        ('w = { address = "w", roles = ["witness"] }\nx = { address = "x", roles = ["witness"] }', "at most one"),
        ('w = { address = "w", roles = ["witness"], rack = "a" }', "rack: does not apply to a witness"),
        ('w = { address = "w", roles = ["witness", "data"] }', "a witness has no other role"),
        ('w = { address = "w", roles = ["witness"] }\n[backup]\ndestination = "/b"\nregions = ["tie"]', "no region"),
    ],
)
def test_a_wrong_witness_is_refused(tmp_path, lines, problem):
    with pytest.raises(ConfigError, match=problem):
        bundles.write_bundles(parse_cluster(f"{FILE}[regions.tie]\n{lines}\n", "cluster.toml"), tmp_path)
