"""Running `everwrite cluster init`, and reading what it has written."""

import configparser
import shlex
import subprocess

import yaml
from click.testing import CliRunner

from everwrite.server.tools.cmdline.cli import cli
from tests.cluster.processes import program

PODS = "everwrite-nodes.shop.svc.cluster.local"
# Peers reach one region by its pods' names, and the other through a load balancer.
ON_KUBERNETES = f"""\
cluster = "shop"
[settings]
partitions = 16
[resources]
cpu = 0.5
memory = "1.5GiB"
[kubernetes]
namespace = "shop"
[backup]
destination = "/var/backups/shop $(HOME)"
encrypt = true
options = ["--archive-log"]
[regions.us-east]
us-east-0 = "us-east-0.{PODS}"
us-east-1 = "us-east-1.{PODS}"
us-east-2 = "us-east-2.{PODS}"
[regions.eu-west]
eu-west-0 = {{ address = "eu-west-0.db.example", redis_cluster = true, peer_port = 8381 }}
"""


def init(folder, text):
    """Returns the cluster directory."""
    (folder / "cluster.toml").write_text(text)
    result = CliRunner().invoke(cli, ["cluster", "init", str(folder / "cluster.toml")], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return folder / "shop"


def helm(*words):
    command = [program("helm", "none: conda-forge has kubernetes-helm"), *words]
    outcome = subprocess.run(command, capture_output=True, text=True, check=False)
    assert outcome.returncode == 0, outcome.stdout + outcome.stderr
    return outcome.stdout


def chart(directory):
    """Helm's arguments for all regions."""
    files = sorted((directory / "kubernetes").glob("*.yaml"))
    return [directory / "kubernetes/chart", "--namespace=shop", *(f"--values={each}" for each in files)]


def rendered(directory, *options):
    """The objects by kind and name, with the Secrets that are applied beside the chart."""
    objects = [*filter(None, yaml.safe_load_all(helm("template", "shop", *chart(directory), *options)))]
    for path in (directory / "kubernetes/secrets").iterdir():
        objects += yaml.safe_load(path.read_text())["items"]
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def mounted(objects, owner):
    """The volume of a workload that has Secrets, and its files in base64."""
    [volume] = (each for each in objects[owner]["spec"]["template"]["spec"]["volumes"] if "projected" in each)
    secrets = [objects["Secret", each["secret"]["name"]] for each in volume["projected"]["sources"]]
    return volume, {name: data for secret in secrets for name, data in secret["data"].items()}


def service_of(path):
    """The section [Service] of a unit."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(path.read_text())
    return unit["Service"]


def command_of(path):
    """The words of a unit's command, as systemd unquotes them."""
    return [word.replace("%%", "%").replace("$$", "$") for word in shlex.split(service_of(path)["ExecStart"])]
