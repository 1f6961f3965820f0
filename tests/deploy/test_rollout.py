"""The chart and rollout.sh against a real Kubernetes API server and controllers. The test acts as the kubelet."""

import json
import subprocess
from contextlib import ExitStack

import pytest

from everwrite.server.common.settings import certs
from tests.cluster.processes import HOST, program
from tests.deploy.generated import ON_KUBERNETES, chart, helm, init
from tests.deploy.machines import blocks
from tests.support import ROOT, eventually, free_port

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]

PAGE = "guides/deployment.md"
# Where release 0.4 had it.
SCRIPT = ROOT / "docs/deploy/rollout.sh"
PODS = ["us-east-0", "us-east-1", "us-east-2"]
PACKAGES = "none: conda-forge has kubernetes-server, kubernetes-client, kubernetes-helm and etcd"


def kubectl(*words, check=True):
    command = [program("kubectl", PACKAGES), "--namespace=shop", *words]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=check).stdout


def pods():
    """The uid of each pod."""
    items = json.loads(kubectl("get", "pods", "--selector=app.kubernetes.io/instance=us-east", "-o=json"))["items"]
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in items}


def report(pod, *, ready, crashing=False):
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
    if crashing:
        status["containerStatuses"] = [{"name": "everwrite", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]
    kubectl("patch", "pod", pod, "--subresource=status", "--patch", json.dumps({"status": status}))


@pytest.fixture
def launch(tmp_path):
    with ExitStack() as stack:

        def launch(name, *command):
            log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log, cwd=tmp_path))
            stack.callback(process.kill)
            return process

        yield launch


@pytest.fixture
def control_plane(tmp_path, launch, monkeypatch):
    certs.init_authority(tmp_path, cluster="test")
    made = certs.make_node(tmp_path, region="test", node="api")
    etcd, port = f"http://{HOST}:{free_port()}", free_port()
    config = {
        "clusters": [{"name": "c", "cluster": {"server": f"https://{HOST}:{port}", "certificate-authority": "ca.pem"}}],
        "users": [{"name": "u", "user": {"token": "test"}}],
        "contexts": [{"name": "test", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "test",
    }
    (tmp_path / "config").write_text(json.dumps(config))
    (tmp_path / "tokens.csv").write_text("test,admin,1,system:masters\n")
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    (tmp_path / "config").chmod(0o600)
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path / "cache"))
    launch(
        "etcd", program("etcd", PACKAGES), f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}",
        f"--listen-peer-urls=http://{HOST}:{free_port()}",
    )  # fmt: skip
    launch(
        "api", program("kube-apiserver", PACKAGES), f"--etcd-servers={etcd}", f"--bind-address={HOST}",
        f"--advertise-address={HOST}", "--endpoint-reconciler-type=none", f"--secure-port={port}",
        f"--tls-cert-file={made.cert}", f"--tls-private-key-file={made.key}", "--token-auth-file=tokens.csv",
        f"--service-account-key-file={made.cert}", f"--service-account-signing-key-file={made.key}",
        "--service-account-issuer=test", "--disable-admission-plugins=ServiceAccount",
    )  # fmt: skip
    eventually(lambda: kubectl("get", "--raw=/readyz", check=False) == "ok", seconds=120)
    launch(
        "controllers", program("kube-controller-manager", PACKAGES), "--kubeconfig=config", "--secure-port=0",
        "--leader-elect=false", "--controllers=statefulset,disruption",
    )  # fmt: skip
    kubectl("create", "namespace", "shop")
    kubectl("label", "namespace", "shop", "pod-security.kubernetes.io/enforce=restricted")


@pytest.mark.usefixtures("control_plane")
def test_the_guide_installs_and_changes_several_regions(tmp_path, launch):
    text = blocks(PAGE, "Describe the cluster", "toml")[0] + blocks(PAGE, "Start on Kubernetes", "toml")[0]
    install, _, roll_out = blocks(PAGE, "Start on Kubernetes")
    program("helm", PACKAGES)

    def apply(text):
        init(tmp_path, text)
        subprocess.run(["sh", "-ec", install], cwd=tmp_path, check=True)

    apply(text)
    eventually(lambda: len(kubectl("get", "pods", "-o=name").split()) == 6, seconds=90)
    assert len(kubectl("get", "services", "--field-selector=spec.type=LoadBalancer", "-o=name").split()) == 6
    # The pods of a Deployment would be admitted too.
    backup = json.loads(kubectl("get", "deployment/everwrite-backup-us-east", "-o=json"))["spec"]["template"]
    (tmp_path / "pod").write_text(json.dumps({**backup, "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "b"}}))
    kubectl("create", "--dry-run=server", "-f", tmp_path / "pod")

    known = pods()
    for pod in PODS:
        report(pod, ready=True)
    apply(text + "[settings]\nidle_timeout_seconds = 600\n")
    assert pods() == known
    rollout = launch("rollout", "sh", "-c", f"exec {roll_out}")
    for _ in PODS:
        ((pod, uid),) = eventually(lambda: pods().items() - known.items(), seconds=90)
        known[pod] = uid
        report(pod, ready=True)
    assert rollout.wait(90) == 0


@pytest.mark.usefixtures("control_plane")
def test_a_rollout_stops_no_pod_while_another_one_is_down(tmp_path, launch):
    helm("install", "shop", *chart(init(tmp_path, ON_KUBERNETES)))
    eventually(lambda: list(pods()) == PODS, seconds=90, what="all pods start, although none is ready")
    for pod in PODS:
        report(pod, ready=pod != "us-east-1")
    known, order = pods(), []
    kubectl("set", "image", "statefulset/us-east", "everwrite=everwrite:next")
    rollout = launch("rollout", SCRIPT, "shop", "us-east")

    def rounds():
        output = (tmp_path / "rollout.log").read_text()
        assert rollout.poll() is None, output
        return output.count(f"{len(order) + 1} of 3 pods")

    for _ in PODS:
        eventually(lambda: rounds() >= 2, seconds=90, what="a whole round of evictions has been tried")
        ((replaced, uid),) = pods().items() - known.items()
        known[replaced] = uid
        order.append(replaced)
        report(replaced, ready=True)
    assert rollout.wait(90) == 0
    assert (order[0], sorted(order)) == ("us-east-1", PODS)

    kubectl("delete", "poddisruptionbudget", "everwrite-us-east")
    kubectl("rollout", "restart", "statefulset/us-east")
    assert launch("unguarded", SCRIPT, "shop", "us-east").wait(90) == 1
    assert pods() == known


@pytest.mark.usefixtures("control_plane")
def test_a_rollout_bypasses_the_budget_only_for_pods_that_serve_nothing(tmp_path, launch):
    helm("install", "shop", *chart(init(tmp_path, ON_KUBERNETES)))
    eventually(lambda: list(pods()) == PODS, seconds=90)
    serving, catching_up, crashing = PODS
    report(serving, ready=True)
    report(catching_up, ready=False)
    report(crashing, ready=False, crashing=True)
    known = pods()
    kubectl("set", "resources", "statefulset/us-east", "--limits=memory=8Gi")
    rollout = launch("rollout", SCRIPT, "shop", "us-east")

    def replaced_after(rounds, updated):
        log = tmp_path / "rollout.log"
        eventually(lambda: rollout.poll() or log.read_text().count(f"{updated} of 3 pods") >= rounds, seconds=120)
        assert rollout.poll() is None, log.read_text()
        return dict(pods().items() - known.items())

    first = replaced_after(rounds=6, updated=1)
    assert list(first) == [crashing]
    report(crashing, ready=False, crashing=True)
    report(serving, ready=False)
    assert replaced_after(rounds=14, updated=1) == first, "this rollout may have caused the outage"
    rollout.terminate()
    rollout.wait()
    rollout = launch("rollout", SCRIPT, "shop", "us-east")
    second = replaced_after(rounds=2, updated=3)
    assert (sorted(second), second[crashing]) == (PODS, first[crashing]), "an up-to-date pod is left alone"
    for pod in PODS:
        report(pod, ready=True)
    assert rollout.wait(90) == 0
