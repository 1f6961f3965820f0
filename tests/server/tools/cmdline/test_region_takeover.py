"""`region take-over` and `region restore`, from the command through the routes to a node's plan."""

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from click.testing import CliRunner

from everwrite.errors import ConfigError, ServerError
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.control.database_moves.messages import Transfer
from everwrite.server.control.planning.region_takeover import RegionTakeover, Step, Usage, View, _Moved
from everwrite.server.control.region_health.health import Finding, State
from everwrite.server.services.inspection import inspector
from everwrite.server.services.inspection.outages import outage_fields, stopped
from everwrite.server.tools.cmdline import preset, region
from everwrite.server.tools.cmdline.cli import cli
from everwrite.server.tools.cmdline.support import node_api
from tests.server.services.web.test_app import FakeNode, call
from tests.support.doubles.node_calls import answer_with

ALL_UP = View({"eu/eu-0": Usage(), "us/us-0": Usage()}, (), hears_witness=False)


@pytest.fixture
def node(monkeypatch):
    """The node eu-0, which has taken over database 0 of us. `posted` has the paths that commands have posted to."""
    node, records = FakeNode(), {b"taken-over/us": msgspec.msgpack.encode([])}
    store = Mock(system_get=records.get, system_set=records.__setitem__, system_items=lambda _: records.items())
    homes = Mock(region="eu", regions=lambda: ["us"])
    node.takeover = RegionTakeover(store, homes, AsyncMock(), Mock(), Mock(), Mock(), Mock(), False, set, Mock())
    taken = [Instance(0, "us")._replace(holder="eu", alias=15)]
    node.takeover.taken_instances, node.takeover.homed_in = lambda: taken, dict
    node.takeover.standby.order = AsyncMock(side_effect=lambda _: taken.clear() or b"")
    node.inspector = Mock(members=lambda: ALL_UP.usage, view=AsyncMock(return_value=ALL_UP))
    node.health = Mock()
    node.health.health.states.return_value = {"us": State.HEALTHY}
    node.posted = []

    def answer(_address, method, path, body=b""):
        if method == "GET":
            return status_of(node)
        node.posted.append(path)
        if not path.endswith(("take-over", "hand-back")):
            return []
        code, found = call(node, method, path, body)
        if code >= 400:
            raise ServerError(found["error"]["message"], code=found["error"]["code"])
        return found

    answer_with(monkeypatch, answer)
    monkeypatch.setattr(region, "approve", Mock())
    monkeypatch.setattr(region, "PATIENCE_SECONDS", -1)
    return node


def status_of(node):
    view = node.inspector.view.return_value
    nodes = [
        {"region": each, "node": f"{each}-0", "reachable": each not in view.lost, "margins": None}
        for each in ("eu", "us")
    ]
    regions = [{"region": each["region"], "declared": None} for each in nodes]
    return {"nodes": nodes, "regions": regions, "links": [], **outage_fields(node.takeover, view, ())}


def run(line):
    return CliRunner().invoke(cli, line.split())


def test_a_forced_restore_waits_for_the_region_and_forces_no_hand_back(node):
    node.health.health.states.return_value = {"us": State.RECOVERING}
    assert "waiting: us is recovering" in run("region restore us --force").stderr
    node.takeover.standby.order.assert_not_called()
    node.health.health.states.return_value = {"us": State.HEALTHY}
    assert run("region restore us --force").exit_code == 0
    node.takeover.standby.order.assert_called_once_with(Transfer(0, "us", "us", force=False))


def test_a_refused_hand_back_does_not_recommend_force(node):
    node.takeover.standby.order.side_effect = ConfigError("clients still use it: stop them, or add --force")
    assert str(run("region restore us").exception) == "clients still use it: stop them"


def test_a_restore_without_every_node_changes_nothing(node):
    node.takeover.steps = Mock(return_value=[])
    node.inspector.view.return_value = View({"eu/eu-0": Usage()}, ["us"], hears_witness=False)
    assert "start us/us-0" in str(run("region restore us --force").exception)
    assert node.posted == []


def test_a_restore_reports_a_failover_that_stays_manual(node):
    node.takeover._save("us", [_Moved(b"o:", "us", "eu", was_automatic=True)])
    node.takeover.homes.table.newest.return_value = Mock(prefix=b"o:", region="eu", manual=True)
    node.takeover.mover.move.side_effect = [ConfigError("it needs three voters"), None]
    result = run("region restore us")
    assert "partly done: us is the home of o:, but its failover stays manual: it needs three voters" in result.stderr
    assert "1 step only partly done" in str(result.exception)
    assert node.takeover.taken_regions() == node.takeover.taken_instances() == []


def test_a_region_that_may_be_cut_off_needs_force_and_its_status_says_so(node):
    step = AsyncMock()
    node.takeover.steps = lambda *_, **__: [] if step.called else [Step("move it", step, "writes to o:")]
    node.inspector.view.return_value = View({"eu/eu-0": Usage()}, ["us"], hears_witness=False, unconfirmed=["us"])
    assert "may be the one that is cut off" in str(run("region take-over us").exception)
    assert call(node, "POST", "/v1/regions/take-over", b'{"region": "us"}')[0] == 409
    assert run("region take-over us --dry-run").exit_code == 0
    assert (node.posted, step.called) == ([], False)
    advice = next(stopped(status_of(node))).advice
    assert advice.startswith("this region may be the one that is cut off")
    assert run(advice.split("`")[1].removeprefix("everwrite")).exit_code == 0
    step.assert_called_once()


@pytest.mark.parametrize(
    ("answering", "silent", "witness_error", "has_verdict", "is_confirmed"),
    [
        ("eu", "us", None, True, False),
        ("eu", "us", "", True, True),
        ("eu", "us", "", False, False),
        ("eu", "us", "unreachable", True, False),
        ("eu ap", "us", None, True, True),
        ("eu", "us ap", None, False, False),
        ("eu", "us ap", None, True, False),
        ("eu ap", "us sa", None, True, False),
    ],
)
def test_only_a_majority_confirms_a_loss(monkeypatch, answering, silent, witness_error, has_verdict, is_confirmed):
    witness = None if witness_error is None else SimpleNamespace(error=witness_error)
    reports = {f"{each}/0": Mock(inspector.NodeReport, witness=witness) for each in answering.split()}
    reports |= {f"{each}/0": inspector.UNREACHABLE for each in silent.split()}
    monkeypatch.setattr(inspector, "origin_names", lambda _: {each: each.split("/") for each in reports})
    monkeypatch.setattr(inspector.trio, "current_time", float)
    asked = Mock(_expelled=set)
    asked._node.health.health.verdicts.return_value = dict.fromkeys(silent.split() * has_verdict, Finding.DOWN)
    view = inspector.Inspector._view(asked, reports)
    assert (view.lost, view.unconfirmed) == ({*silent.split()}, set() if is_confirmed else view.lost)


@pytest.mark.parametrize(
    ("line", "option"), [("database take-over 1 us --as=9", "--to"), ("preset apply {file}", "--home")]
)
def test_a_profile_does_not_choose_the_region_that_gets_keys(monkeypatch, tmp_path, line, option):
    nodes = [{"name": "eu-0", "region": "eu", "address": "127.0.0.1:1"}]
    profile = tmp_path / "profile.json"
    profile.write_text(json.dumps({"version": 1, "cluster": "shop", "nodes": nodes, "password_file": "password"}))
    monkeypatch.setenv("EVERWRITE_PROFILE", str(profile))
    monkeypatch.setattr(node_api, "_from_profile", lambda _: nodes[0]["address"])
    (tmp_path / "shop.toml").write_text('[[rules]]\nprefixes = ["o:"]\nhome = true\n')
    answers = {
        "/v1/config": {"settings": {}, "version": 1},
        "/v1/health": {"region": "eu", "regions": [{"region": "eu"}, {"region": "us"}]},
        "/v1/homes": [],
    }
    monkeypatch.setattr(preset, "call_node", lambda _address, _method, path: answers[path])
    result = run(line.format(file=tmp_path / "shop.toml"))
    assert (result.exit_code, f"name the region with {option} or --node" in result.stderr) == (2, True), result.output
