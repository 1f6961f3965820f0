"""Commands that follow a node's background task, when a load balancer or a restart shows them another."""

from unittest.mock import Mock

import pytest

from everwrite.errors import ServerError, UnreachableError
from everwrite.server.services.admin.info import RUN_ID
from everwrite.server.tools.cmdline import region, repair
from everwrite.server.tools.cmdline.support import node_api
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.node_calls import answer_with

RUNNING = {"state": "running", "number": 1, "nodes": {}, "run_id": "a"}
OWN, OTHER = {**RUNNING, "state": "failed"}, {**RUNNING, "state": "done", "run_id": "b"}


def run_repair(address):
    return repair.run_repair(address, dry_run=False, thorough=False)


@pytest.mark.parametrize(
    ("path", "body"),
    [("/v1/repair", b"{}"), ("/v1/regions/converged", b""), ("/v1/regions/drain", b'{"region": "apac", "to": "eu"}')],
)
def test_a_task_names_its_process(path, body):
    node = FakeNode()
    assert call(node, "POST", path, body)[1]["run_id"] == call(node, "GET", path)[1]["run_id"] == RUN_ID


@pytest.mark.parametrize("follow", [run_repair, region._prove])
def test_the_result_of_another_node_is_skipped(monkeypatch, follow):
    answer_with(monkeypatch, Mock(side_effect=[RUNNING, OTHER, RUNNING, OTHER, OWN]))
    assert follow("lb:7380") == OWN


@pytest.mark.parametrize("follow", [run_repair, region._prove])
def test_a_task_whose_process_is_gone_fails(monkeypatch, follow):
    answer_with(monkeypatch, Mock(side_effect=[RUNNING, OTHER]))
    monkeypatch.setattr(node_api, "TIMEOUT_SECONDS", -1)
    with pytest.raises(UnreachableError, match="lb:7380 was restarted, or now leads to another node"):
        follow("lb:7380")


def test_a_repair_fails_if_a_node_without_run_id_has_restarted(monkeypatch):
    answers = [{"state": "running", "number": 1, "nodes": {}}, {"state": "none", "number": 0, "nodes": {}}]
    answer_with(monkeypatch, Mock(side_effect=answers))
    with pytest.raises(ServerError, match="a:7380 was restarted"):
        run_repair("a:7380")
