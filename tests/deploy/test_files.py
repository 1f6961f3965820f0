"""The image, the pods and the alert rules, as far as they can be checked without a container engine."""

import base64
import re
import subprocess
from pathlib import Path

import pytest

from everwrite.server.services.web.metrics import FAMILIES
from tests.cluster.processes import program
from tests.deploy.generated import ON_KUBERNETES, PODS, init, mounted, rendered
from tests.deploy.machines import DOMAIN, EVERWRITE, blocks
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
    check(promtool, "test", "rules", Path(__file__).with_name("alerts_test.yml"))


@pytest.mark.soak
def test_the_dockerfile_is_valid():
    check(tool("hadolint"), FILES / "Dockerfile")


@pytest.mark.soak
@pytest.mark.xdist_group("cluster")
def test_nodes_and_backups_run_as_the_pods_would(site):
    objects = rendered(init(site.folder, ON_KUBERNETES))

    def launch(name, domain, owner):
        """Start a pod's container with its arguments, and its Secret read-only."""
        spec, pod = objects[owner]["spec"]["template"]["spec"], site.add(name, domain)
        [container] = spec["containers"]
        mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        check(*pod.enter, "mkdir", "-p", *mounts.values())
        check(*pod.enter, "sh", "-c", "echo search shop.svc.cluster.local >> /etc/resolv.conf")
        volume, files = mounted(objects, owner)
        (secret := pod.disk / "secret").mkdir()
        for file, data in files.items():
            (secret / file).write_bytes(base64.b64decode(data))
            (secret / file).chmod(volume["projected"]["defaultMode"])
        check(*pod.enter, "mount", "--bind", "--read-only", secret, mounts[volume["name"]])
        pod.launch(EVERWRITE, *(word.replace("$(POD_NAME)", name).replace("$$", "$") for word in container["args"]))
        return pod, container

    def passes(pod, container, probe):
        get = container[probe]["httpGet"]
        [port] = (each["containerPort"] for each in container["ports"] if each["name"] == get["port"])
        # As the kubelet: by IP address, without a login, and without verifying the certificate.
        url = f"{get['scheme']}://{pod.host.address}:{port}{get['path']}"
        curl = [program("curl", "curl"), "--noproxy", "*", "--insecure", "--fail", url]
        return subprocess.run(curl, capture_output=True, check=False).returncode == 0

    first = launch("us-east-0", f".{PODS}", ("StatefulSet", "us-east"))
    eventually(lambda: passes(*first, "startupProbe") and passes(*first, "livenessProbe"), seconds=90)
    assert not passes(*first, "readinessProbe"), "alone, it has no quorum"
    pods = [first, *(launch(f"us-east-{number}", f".{PODS}", ("StatefulSet", "us-east")) for number in (1, 2))]
    pods.append(launch("eu-west-0", DOMAIN, ("StatefulSet", "eu-west")))
    eventually(lambda: all(passes(*pod, "readinessProbe") for pod in pods), seconds=90)
    enter = first[0].enter
    check(*enter, program("curl", "curl"), "--noproxy", "*", "--insecure", "--fail", "https://[::1]:7380/readyz")
    command = blocks("guides/deployment.md", "Start on Kubernetes")[1]
    check(*enter, EVERWRITE, *command.partition(" -- everwrite")[2].replace("\\\n", "").split())
    with site.client("eu-west-0") as there, site.client("us-east-1") as here:
        there.set("key", "value")
        eventually(lambda: here.get("key") == b"value", seconds=90)

    backup, _ = launch("backup", DOMAIN, ("Deployment", "everwrite-backup-us-east"))
    eventually(lambda: b"newly stored" in (backup.disk / "journal").read_bytes(), seconds=90)
    verify = [EVERWRITE, "backups", "verify", "/var/backups/shop $(HOME)", f"--key-file={site.folder}/shop/backup.key"]
    assert b" 1 key" in subprocess.check_output([*backup.enter, *verify])
