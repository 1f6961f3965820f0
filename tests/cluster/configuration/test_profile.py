"""After `cluster init`, commands need no address and no login."""

import json

import pytest
from click.testing import CliRunner

from everwrite.server.tools.cmdline.cli import cli
from tests.cluster.bundled import bundled
from tests.cluster.processes import HOST, everwrite
from tests.deploy.generated import init


@pytest.mark.soak
def test_commands_use_the_first_node_that_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with bundled(tmp_path, eu=1, us=1) as cluster:
        cluster.launch("us-0")
        cluster.start("eu-0")
        elsewhere = tmp_path / "config"
        assert "as seen by eu-0" in everwrite("status", "--wait=60", cwd=elsewhere).stdout
        assert "as seen by us-0" in everwrite("status", "--node=us", cwd=elsewhere).stdout
        cluster.kill("eu-0")
        listed = everwrite("user", "list", cwd=elsewhere)
        assert ("default" in listed.stdout, listed.stderr) == (True, "using node us-0 of cluster shop\n")
        address = json.loads((tmp_path / "shop" / "profile.json").read_text())["nodes"][1]["address"]
        assert "as seen by us-0" in everwrite("status", f"--node={address}", cwd=elsewhere).stdout
        # Another name of the same node is not known to be it, and gets no password.
        other = f"--node={address.replace(HOST, 'localhost')}", f"--tls-ca={cluster.ca}"
        assert "a password is required" in everwrite("status", *other, cwd=elsewhere, check=False).stderr


def test_renew_replaces_every_certificate(tmp_path):
    text = 'cluster = "shop"\n[regions.eu]\neu-0 = "127.0.0.1"\n'
    files = [init(tmp_path, text) / "nodes/eu-0" / name for name in ("eu-0.key", "eu-0.pem", "ca.pem")]
    before = [each.read_bytes() for each in files]
    assert CliRunner().invoke(cli, ["cluster", "init", str(tmp_path / "cluster.toml"), "--renew"]).exit_code == 0
    assert [each.read_bytes() == old for each, old in zip(files, before, strict=True)] == [False, False, True]
