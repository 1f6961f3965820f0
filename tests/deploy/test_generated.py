"""The backup unit and the Helm chart that `everwrite cluster init` writes."""

import base64
import json
import subprocess

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.settings.version import software_version
from tests.cluster.processes import program
from tests.deploy.generated import ON_KUBERNETES, PODS, chart, command_of, helm, init, mounted, rendered

ON_HOSTS = """\
cluster = "shop"
[backup]
destination = '/mnt/a "b" 100% $HOME\\'
keep = 10
regions = ["us"]
[regions.eu]
eu-0 = "10.0.0.1"
[regions.us]
us-0 = "10.0.0.2"
us-1 = "10.0.0.3"
"""


@pytest.mark.slow
def test_one_host_of_each_named_region_runs_the_backups_and_the_others_stand_by(tmp_path):
    def last_options():
        units = sorted(shop.glob("nodes/*/everwrite-backup.service"))
        assert all(each.with_name("backup.key").exists() for each in units)
        return [command_of(each)[-1] for each in units]

    shop = init(tmp_path, ON_HOSTS)
    assert last_options() == ["--standby=us", "--archive-log", "--standby=us"]
    unit = shop / "nodes/us-0/everwrite-backup.service"
    assert "100%% $$HOME" in unit.read_text()
    assert command_of(unit)[2:] == [
        "backup", "--node=10.0.0.2:7380", "--password-file=/etc/everwrite/password", "--tls-ca=/etc/everwrite/ca.pem",
        "--key-file=/etc/everwrite/backup.key", '/mnt/a "b" 100% $HOME\\', "--every=24h", "--keep=10",
        "--archive-log",
    ]  # fmt: skip

    key = (shop / "backup.key").rename(tmp_path / "moved")
    with pytest.raises(ConfigError, match=r"backup\.key: is missing"):
        init(tmp_path, ON_HOSTS)
    key.rename(shop / "backup.key")
    init(tmp_path, ON_HOSTS.replace('["us"]', '["eu", "us"]\narchive_log = false'))
    assert last_options() == ["--keep=10", "--keep=10", "--standby=us"]
    init(tmp_path, 'cluster = "shop"\n' + ON_HOSTS[ON_HOSTS.index("[regions.eu]") :])
    assert [*shop.glob("nodes/*/*backup*")] == []


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("/var/backups", "backups", "backup: destination: must be s3://"),
        ("$(HOME)", r"\n", "backup: must not contain control characters"),
        ("encrypt = true", 'every = "often"', "backup: Invalid value for '--every'"),
        ("encrypt = true", 'keep = "3m"', "is ambiguous"),
        ("encrypt = true", "encrypted = true", "backup: encrypted: unknown key"),
        ("encrypt = true", 'regions = ["mars"]', "there is no region 'mars'"),
        ("--archive-log", "--archive", "backup: No such option"),
        ("--archive-log", "--dry-run", "must be options of a schedule"),
        ("cpu = 0.5", "cpu = nan", "resources: cpu: must be"),
        ('"1.5GiB"', '"4"', "resources: memory: must be at least"),
        ('namespace = "shop"', "", "kubernetes: Object missing required field `namespace`"),
        ('namespace = "shop"', 'namespace = "a b"', "kubernetes: namespace: must be"),
        ("us-east-2 =", "us-east-7 =", "must be named us-east-0 to us-east-2"),
        (f'"us-east-2.{PODS}"', '{ address = "a", http_port = 80 }', "must have the same http_port"),
        (f"us-east-2.{PODS}", "127.0.0.1", "other pods cannot reach us-east-2"),
        ("partitions = 16", 'tls.ca = "ca.pem"', "the probes have no client certificate"),
        ("[settings]", "nodes_per_host = 2\n[settings]\nreplication_factor = 1", "remove nodes_per_host"),
    ],
)
def test_a_mistake_is_named_and_nothing_is_written(tmp_path, old, new, error):
    assert old in ON_KUBERNETES
    with pytest.raises(ConfigError) as raised:
        init(tmp_path, ON_KUBERNETES.replace(old, new))
    assert error in str(raised.value)
    assert not (tmp_path / "shop").exists()


def test_a_region_s_keys_are_in_its_secret_and_not_in_its_values(tmp_path):
    folder = init(tmp_path, ON_KUBERNETES) / "kubernetes"
    assert (folder / "secrets/eu-west.yaml").stat().st_mode & 0o777 == 0o600
    assert (folder / "rollout.sh").stat().st_mode & 0o111
    [region] = json.loads((folder / "eu-west.yaml").read_text())["regions"].values()
    assert {*region["files"]} == {"ca.pem", "eu-west-0.toml"}
    secret, _backup = json.loads((folder / "secrets/eu-west.yaml").read_text())["items"]
    assert {*secret["data"]} == {"eu-west-0.key", "eu-west-0.pem", "password", "tokens.key"}
    [region] = json.loads((folder / "us-east.yaml").read_text())["regions"].values()
    assert {*region["backup"]["files"]} == {"ca.pem"}
    assert f"\nversion: {software_version()}\n" in (folder / "chart/Chart.yaml").read_text()


@pytest.mark.slow
def test_the_chart_passes_lint_and_renders_every_region(tmp_path):
    shop = init(tmp_path, ON_KUBERNETES)
    helm("lint", "--strict", *chart(shop))
    objects = rendered(shop, "--set=storageClass=fast,nodeSelector.pool=db,podAnnotations.team=data")
    assert {name for kind, name in objects if kind == "Service"} == {
        "everwrite-nodes", "everwrite-us-east", "everwrite-eu-west", "everwrite-node-eu-west-0",
    }  # fmt: skip
    exposed = objects["Service", "everwrite-node-eu-west-0"]["spec"]
    assert {each["port"] for each in exposed["ports"]} == {7379, 7380, 8381, 17379}
    nodes = objects["StatefulSet", "us-east"]["spec"]
    pod = nodes["template"]["spec"]
    assert (nodes["replicas"], pod["nodeSelector"]) == (3, {"pool": "db"})
    assert pod["containers"][0]["resources"]["requests"] == {"cpu": "0.5", "memory": "1536Mi"}
    assert nodes["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"
    files = mounted(objects, ("StatefulSet", "us-east"))[1]
    assert base64.b64decode(files["us-east-2.toml"]) == (shop / "nodes/us-east-2/us-east-2.toml").read_bytes()
    assert "backup.key" not in files
    assert {*mounted(objects, ("Deployment", "everwrite-backup-us-east"))[1]} == {"ca.pem", "password", "backup.key"}
    assert {name for kind, name in objects if kind == "Deployment"} == {
        "everwrite-backup-us-east",
        "everwrite-backup-eu-west",
    }

    init(tmp_path, ON_KUBERNETES.replace("partitions = 16", "partitions = 16\nidle_timeout_seconds = 9"))
    changed = rendered(shop)["StatefulSet", "us-east"]["spec"]["template"]["metadata"]["annotations"]
    assert changed["checksum/files"] != nodes["template"]["metadata"]["annotations"]["checksum/files"]
    with pytest.raises(AssertionError, match="certificates are for the namespace shop"):
        rendered(shop, "--namespace=other")


@pytest.mark.slow
def test_the_chart_takes_existing_secrets(tmp_path):
    tls = 'partitions = 16\ntls.cert = "tls.crt"\ntls.key = "tls.key"'
    shop = init(tmp_path, ON_KUBERNETES.replace("partitions = 16", tls))
    objects = rendered(shop, "--set=extraSecrets[0].name=shop-tls,regions.eu-west.secret=from-vault")
    volume = objects["StatefulSet", "eu-west"]["spec"]["template"]["spec"]["volumes"][1]
    names = [each["secret"]["name"] for each in volume["projected"]["sources"]]
    assert names == ["everwrite-eu-west-settings", "from-vault", "shop-tls"]
    assert ("Secret", "everwrite-eu-west") not in objects  # running pods of 0.6 mount it for their keys
    assert 'cert = "tls.crt"' in (shop / "nodes/eu-west-0/eu-west-0.toml").read_text()


@pytest.mark.slow
def test_the_chart_runs_a_witness_as_a_small_pod_without_clients(tmp_path):
    shop = init(tmp_path, ON_KUBERNETES + '[regions.tie]\ntie-0 = { address = "tie.example", roles = ["witness"] }\n')
    helm("lint", "--strict", *chart(shop))
    objects = rendered(shop)
    assert [name for kind, name in objects if kind == "Service" and "tie" in name] == ["everwrite-node-tie-0"]
    [container] = objects["StatefulSet", "tie"]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["requests"] == {"cpu": "0.05", "memory": "256Mi"}
    assert container["readinessProbe"]["httpGet"]["path"] == "/livez"
    assert {*mounted(objects, ("StatefulSet", "tie"))[1]} == {"ca.pem", "tie-0.key", "tie-0.pem", "tie-0.toml"}


@pytest.mark.soak
def test_systemd_accepts_the_units(tmp_path):
    units = (init(tmp_path, ON_HOSTS) / "nodes/us-0").glob("*.service")
    outcome = subprocess.run([program("systemd-analyze", "systemd"), "verify", *units], capture_output=True, check=True)
    assert b"everwrite" not in outcome.stderr
