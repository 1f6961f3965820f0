"""The files of docs/deploy/, as far as they can be checked without a container engine."""

import re
import subprocess
from pathlib import Path

import pytest

from everwrite.server.services.web.metrics import FAMILIES
from tests.cluster.processes import program
from tests.deploy.machines import EVERWRITE, blocks
from tests.support import ROOT, eventually

FILES = ROOT / "docs" / "deploy"


def tool(name):
    """A program of the `deploy-checks` extra."""
    beside = EVERWRITE.with_name(name)
    return beside if beside.exists() else program(name, "none: install the extra `deploy-checks`")


def check(*command):
    outcome = subprocess.run(command, capture_output=True, text=True, check=False)
    assert outcome.returncode == 0, outcome.stdout + outcome.stderr


def test_alerts_use_metrics_that_exist():
    used = set(re.findall(r"\beverwrite_\w+", (FILES / "alerts.yml").read_text()))
    assert used
    assert not used - {family.sample for family in FAMILIES}


@pytest.mark.soak
def test_promtool_accepts_the_rules_and_they_fire():
    promtool = program("promtool", "prometheus")
    check(promtool, "check", "rules", "--lint-fatal", FILES / "alerts.yml")
    check(promtool, "check", "config", "--syntax-only", FILES / "prometheus.yml")
    check(promtool, "test", "rules", Path(__file__).with_name("alerts_test.yml"))


@pytest.mark.soak
def test_the_dockerfile_and_the_manifests_are_valid():
    check(tool("hadolint"), FILES / "Dockerfile")
    check(tool("kubernetes-validate"), "--strict", FILES / "kubernetes.yaml")


@pytest.mark.soak
@pytest.mark.xdist_group("cluster")
def test_nodes_run_as_the_pods_would_and_answer_their_probes(site):
    import yaml

    *_, stateful_set = yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    region, domain = stateful_set["metadata"]["name"], f".{stateful_set['spec']['serviceName']}.shop.svc.cluster.local"
    (site.folder / "cluster.toml").write_text(*blocks("guides/kubernetes.md", "A region on Kubernetes", "toml"))
    site.shell.run(blocks("guides/kubernetes.md", "A region on Kubernetes")[0])

    def launch(name):
        pod = site.add(name, domain)
        subprocess.run([*pod.enter, "cp", "-r", site.folder / "shop" / region, mounts["bundles"]], check=True)
        subprocess.run([*pod.enter, "mkdir", mounts["data"]], check=True)
        pod.launch(EVERWRITE, *(word.replace("$(POD_NAME)", name) for word in container["args"]))
        return pod

    def passes(pod, probe):
        get = container[probe]["httpGet"]
        # As the kubelet: by IP address, without a login, and without verifying the certificate.
        url = f"{get['scheme']}://{pod.host.address}:{ports[get['port']]}{get['path']}"
        curl = [program("curl", "curl"), "--noproxy", "*", "--insecure", "--fail", url]
        return subprocess.run(curl, capture_output=True, check=False).returncode == 0

    first = launch(f"{region}-0")
    eventually(lambda: passes(first, "startupProbe") and passes(first, "livenessProbe"), seconds=90)
    assert not passes(first, "readinessProbe"), "alone, it has no quorum"
    pods = [first, *(launch(f"{region}-{number}") for number in range(1, stateful_set["spec"]["replicas"]))]
    eventually(lambda: all(passes(pod, "readinessProbe") for pod in pods), seconds=90)
    ipv6 = f"https://[::1]:{ports['https']}/readyz"
    check(*first.enter, program("curl", "curl"), "--noproxy", "*", "--insecure", "--fail", ipv6)
    command = blocks("guides/kubernetes.md", "A region on Kubernetes")[1]
    status = command.partition(" -- everwrite")[2].replace("\\\n", "")
    check(*first.enter, EVERWRITE, *status.split())
