"""`everwrite.testing.Lab` and its pytest fixture, as an application's tests use them."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import redis

from everwrite import ConfigError
from everwrite.testing import Lab, LabError
from tests.support import ROOT, eventually
from tests.support.ports import HOST, free_base


@pytest.mark.slow
def test_the_example_of_the_guide_passes(tmp_path: Path) -> None:
    conftest, example, _ = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/testing.md").read_text(), re.DOTALL)
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_cart.py").write_text(example)
    command = [sys.executable, "-m", "pytest", "--strict-markers", f"--basetemp={tmp_path / 'temp'}"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert (result.returncode, "1 passed" in result.stdout) == (0, True), result.stdout + result.stderr


@pytest.mark.parametrize(
    ("options", "message"), [({"regions": 1}, "from 2 to 12"), ({"settings": {"durabilty": "os"}}, "mean durability")]
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Lab(**options)


def test_a_lab_has_no_url_before_it_runs() -> None:
    with pytest.raises(LabError, match="`with` block"):
        Lab().url("us-east")


@pytest.mark.slow
def test_a_failed_start_names_its_cause() -> None:
    base = free_base([1])
    with socket.create_server((HOST, base + 1)), pytest.raises(LabError, match=f"port {base + 1}"):
        Lab(base_port=base).__enter__()


@pytest.mark.soak
def test_faults_keep_a_lab_from_converging_until_they_are_healed() -> None:
    with Lab(regions=2, nodes=3, settings={"consistency": "ONE"}) as lab:
        folder = lab.data
        with pytest.raises(LabError, match="no region atlantis"):
            lab.cut("atlantis")
        lab.kill("eu-west/2")
        with pytest.raises(LabError, match="eu-west-2 is killed"):
            lab.converged(timeout=0)
        lab.start("eu-west/2")
        lab.converged()
        lab.cut("us-east", "eu-west")
        with redis.Redis.from_url(lab.url("us-east")) as east, redis.Redis.from_url(lab.url("eu-west/2")) as west:
            assert east.execute_command("EW.CONSISTENCY") == b"ONE"
            east.set("k", "v")
            with pytest.raises(LabError, match="is cut"):
                lab.converged(timeout=0)
            lab.heal()
            lab.converged()
            assert west.get("k") == b"v"
    assert not folder.exists()


@pytest.mark.soak
def test_a_lab_dies_with_its_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    script = "from everwrite.testing import Lab\nwith Lab(regions=2): input('ready\\n')"
    with psutil.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        pids = {child.pid for child in process.children(recursive=True)}
        process.kill()
    assert len(pids) >= 3

    def running() -> set[int]:
        return {each.pid for each in psutil.process_iter(["status"]) if each.info["status"] != psutil.STATUS_ZOMBIE}

    eventually(lambda: not pids & running(), what="the lab and its nodes have died")
