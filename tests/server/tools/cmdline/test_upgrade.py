"""`everwrite upgrade`, and the status of an upgrade."""

import json

import msgspec
import pytest

from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE
from everwrite.server.replication.protocol.version_file import load_version
from everwrite.server.replication.protocol.wire.messages import Basis, Version
from everwrite.server.services.inspection.cluster_status import NodeReport
from everwrite.server.services.inspection.upgrade_status import upgrade_status
from tests.cluster.processes import HOST, Region
from tests.server.tools.cmdline.test_cli import Command
from tests.support import eventually

OLD, UPGRADED = NodeReport(release=PREVIOUS_RELEASE), NodeReport(release=RELEASE)
NEW = NodeReport(release=RELEASE, cluster_version=Version(PREVIOUS_RELEASE, Basis.NEW))
FINAL = NodeReport(release=RELEASE, cluster_version=Version(RELEASE, Basis.FINALIZED))


@pytest.mark.parametrize(
    ("one", "other", "notice", "obstacle"),
    [
        (UPGRADED, OLD, f"Once all nodes run {RELEASE}, end it", f"r/b runs release {PREVIOUS_RELEASE}"),
        (UPGRADED, "it is down", f"can return to release {PREVIOUS_RELEASE}", "r/b does not report (it is down)"),
        (UPGRADED, UPGRADED, "End it with `everwrite upgrade finalize`", None),
        (UPGRADED, NodeReport(release=RELEASE, read_only=True), "is not finalized", "r/b cannot write"),
        (UPGRADED, FINAL, "has not reached every node", None),
        (NEW, "it is down", "these nodes are new", "r/b does not report"),
        (FINAL, "it is down", "", None),
    ],
)
def test_the_status_gives_the_next_step(one, other, notice, obstacle):
    status = upgrade_status({"r/a": one, "r/b": other})
    assert notice in status.notice
    assert status.finalized == (not notice) == (not status.notice)
    assert [obstacle in each for each in status.obstacles] == ([True] if obstacle else [])


@pytest.mark.slow
def test_finalizing_needs_every_node(tmp_path, monkeypatch, capsys, request):
    ew, region = Command(tmp_path, monkeypatch, capsys), Region(tmp_path, 2)
    request.addfinalizer(region.end)
    files = [RingFile(node.folder / "data", "features") for node in region.nodes]
    region.start().stop()
    assert [load_version(file).release for file in files] == [RELEASE] * 2
    for file in files:
        file.save(msgspec.msgpack.encode(0x0B55_2BFF))  # as release 0.4 leaves it
    first, second = region.nodes
    option = f"--node={HOST}:{first.http_port}"
    first.launch()
    first.wait_started()
    assert f"{second.name} does not report" in ew.refusal(1, "upgrade", "finalize", option)
    second.start()
    region.wait_connected()
    assert "everwrite upgrade finalize" in ew.run("status", option)[1]
    assert json.loads(ew.output("upgrade", "status", option, "--output=json"))["cluster_version"] == str(
        PREVIOUS_RELEASE
    )
    for _ in range(2):
        assert f"finalized at version {RELEASE}" in ew.output("upgrade", "finalize", option)
    assert [load_version(file).release for file in files] == [RELEASE] * 2
    eventually(lambda: "finalize" not in ew.run("status", option)[1])
