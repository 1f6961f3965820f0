"""The settings of all regions by their paths, over HTTP and by command."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from everwrite.errors import ConfigError, ServerError
from everwrite.server.common.planning.changes import Conditions
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.effective_rules import Home
from everwrite.server.common.settings.global_settings import (
    check,
    differences,
    flat,
    levels_in,
    nested,
    parse_pairs,
    policies_in,
    switched_on,
)
from everwrite.server.common.settings.policies import Policy
from everwrite.server.tools.cmdline import cli
from everwrite.server.tools.cmdline.support import plans
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.node_calls import answer_with


def test_pairs_are_taken_by_what_each_may_be() -> None:
    given = ["buckets.a.b=c:.policy=lww", "regions.eu.weight=2", "features.alerts=off", "buckets.x.consistency="]
    assert parse_pairs(given) == {
        "buckets.a.b=c:.policy": "lww",
        "regions.eu.weight": 2.0,
        "features.alerts": False,
        "buckets.x.consistency": None,
    }


@pytest.mark.parametrize(
    ("pair", "said"),
    [
        ("x", "must be like PATH=VALUE"),
        ("x=1", "x: there is no such setting; the main ones are memory.maxmemory, "),
        ("maxmemory=1gb", "no such setting; did you mean memory.maxmemory.$"),
        ("MAXMEMORY_POLICY=allkeys-lru", "did you mean memory.maxmemory-policy or databases.NUMBER.maxmemory-policy?"),
        ("memory.max_memory=1gb", "did you mean memory.maxmemory?"),
        ("bucket.cart:.polcy=lww", "did you mean buckets.cart:.policy?"),
        ("database.2.scope=regional", "did you mean databases.2.scope?"),
        ("durability=os", "durability is a node setting"),
        ("buckets.policy=lww", "no such setting"),
        ("features.x.alerts=on", "no such setting"),
        (f"buckets.{'x' * 600}.policy=lww", "no such setting"),
        (
            "buckets.a.policy=newest",
            "buckets.a.policy = 'newest': must be one of lww, siblings, custom, delete-wins, none",
        ),
        ("buckets.a.resolver=x", "must be MODULE:FUNCTION"),
        ("regions.eu.weight=-1", "must be a number, 0 or more"),
        ("regions.eu.weight=nan", "must be a number, 0 or more"),
        ("regions.eu.weight=inf", "must be a number, 0 or more"),
        ("features.alerts=maybe", "must be on or off"),
    ],
)
def test_wrong_pairs_say_what_is_wrong(pair: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        parse_pairs([pair])


def test_a_pair_may_not_be_there_twice() -> None:
    with pytest.raises(ConfigError, match="given twice"):
        parse_pairs(["features.alerts=on", "features.alerts=off"])


def test_tables_and_paths_say_the_same() -> None:
    settings = {
        "buckets.a.b.policy": "siblings", "buckets.a.b.consistency": "ALL", "buckets.c.policy": "none",
        "buckets.d.resolver": "m:f", "regions.eu.weight": 0.5, "features.resolvers": False,
    }  # fmt: skip
    assert flat(nested(settings)) == settings
    assert policies_in(settings) == {b"a.b": Policy("siblings"), b"c": Policy(""), b"d": Policy("", "m:f")}
    assert levels_in(settings) == {b"a.b": Level.ALL}
    later = {"buckets.a.consistency": "NEWER", "buckets.a.colour": 1.0, "buckets.x": True, "new": 1.0}
    assert (levels_in(later), policies_in(later)) == ({}, {})
    assert [switched_on(settings, name) for name in ("alerts", "resolvers")] == [True, False]
    assert differences({"x": 1, "y": 2, "z": 3}, {"y": 2, "z": 4, "a": 5}) == [
        ("a", None, 5),
        ("x", 1, None),
        ("z", 3, 4),
    ]
    for wrong in ([], {"buckets": {"a": 1}}, {"features": {"alerts": "perhaps"}}, {"regions": {"eu": {"weight": [1]}}}):
        with pytest.raises(ConfigError):
            flat(wrong)


def test_settings_are_checked_together() -> None:
    def refused(settings: dict[str, Any]) -> str:
        with pytest.raises(ConfigError) as caught:
            check(settings, {}, resolvers=["m:f"])
        return str(caught.value)

    custom = {"regions.eu.weight": 1.0, "buckets.a.policy": "custom", "buckets.a.resolver": "m:f"}
    check(custom, {}, resolvers=["m:f"])
    # What held before is none of the change's business, and may be a later release's.
    later = {**custom, "features.later": 1}
    check({**later, "regions.us.weight": 2.0}, later, resolvers=[])
    assert nested({"features.alerts": False, "features.alerts.mail": True}) == {"features": {"alerts": False}}
    assert "needs a resolver" in refused({"buckets.a.policy": "custom"})
    assert "isn't among those" in refused({"buckets.a.policy": "custom", "buckets.a.resolver": "os:system"})
    assert "the limit is 32768" in refused({f"buckets.{number:0400}.policy": "lww" for number in range(100)})
    assert "must be on or off" in refused({"features.alerts": "on"})


def post(node: FakeNode, body: object, what: str = "") -> tuple[int, Any]:
    return call(node, "POST", f"/v1/config{what}", json.dumps(body).encode())


def test_over_http_it_changes_by_version_and_goes_back() -> None:
    node = FakeNode()
    empty = {"version": 0, "leader": None, "term": 0, "settings": {}}
    assert call(node, "GET", "/v1/config")[1] == empty | {"voters": []}
    assert call(node, "GET", "/v1/weights")[1] == empty | {"settings": {"regions": {}}}
    status, found = post(node, {"changes": {"buckets.a.policy": "siblings"}, "expect": 0})
    assert (status, found["version"], found["leader"], found["term"]) == (200, 1, "us-east", 1)
    assert found == call(node, "GET", "/v1/config")[1]
    assert call(node, "GET", "/v1/buckets")[1] == [{"prefix": "a", "policy": "siblings", "resolver": None}]
    assert post(node, {"changes": {"features.resolvers": "on", "features.alerts": None}})[1]["version"] == 2
    status, found = post(node, {"settings": {"features": {"alerts": False}}, "expect": 0})
    assert (status, found["error"]["code"], found["error"]["version"]) == (409, "other_version", 2)
    assert post(node, {"settings": {"features": {"alerts": False}}})[1]["settings"] == {"features": {"alerts": False}}
    assert call(node, "GET", "/v1/buckets")[1] == []
    assert post(node, {"version": 1, "changes": {"regions.us-east.weight": 2}})[1]["version"] == 4
    history = call(node, "GET", "/v1/config/history")[1]
    assert [each["version"] for each in history] == [1, 2, 3, 4]
    assert history[-1]["settings"] == {"buckets": {"a": {"policy": "siblings"}}, "regions": {"us-east": {"weight": 2}}}
    # By the older way, too, it is the same document.
    assert call(node, "POST", "/v1/buckets", b'{"prefix": "a"}')[1] == []
    kept = {"buckets": {"a": {"policy": "none"}}, "regions": {"us-east": {"weight": 2}}}
    assert call(node, "GET", "/v1/config")[1]["settings"] == kept


@pytest.mark.parametrize(
    ("body", "what"),
    [
        ([], ""), ({"change": {}}, ""), ({"changes": {"x": 1}}, ""), ({"settings": {"x": 1}}, ""),
        ({"settings": {}, "version": 1}, ""), ({"version": 9}, ""), ({"changes": {"regions.mars.weight": 1}}, ""),
        ({}, "/lead"), ({"region": ""}, "/lead"), ({"region": "mars"}, "/lead"),
    ],
)  # fmt: skip
def test_over_http_what_is_wrong_changes_nothing(body: object, what: str) -> None:
    node = FakeNode()
    post(node, {"changes": {"features.alerts": False}})
    before = node.configuration.document
    status, found = post(node, body, what)
    assert (status, found["error"]["code"]) == (400, "bad_request")
    assert node.configuration.document == before


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


def in_phase(phase: str) -> dict[str, Any]:
    return {"rules": ["bucket us: only in us-east"], "hold": False, "phase": phase, "pending": {"eu/eu-0": "working"}}


@pytest.fixture
def residency() -> list[Any]:
    """The successive states of residency; the last one stays."""
    return [in_phase("done")]


@pytest.fixture
def run(
    node: FakeNode,
    residency: list[Any],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> Any:
    node.access = Mock()
    monkeypatch.chdir(tmp_path)

    def call_node(_address: str, method: str, path: str, body: bytes | None = None) -> Any:
        if path == "/v1/cluster":
            return {"residency": residency.pop(0) if len(residency) > 1 else residency[0]}
        status, answer = call(node, method, path, body or b"")
        if status >= 400:
            raise ServerError(answer["error"]["message"], code=answer["error"]["code"])
        return answer

    answer_with(monkeypatch, call_node)

    def command(*words: str, group: str = "config") -> tuple[int, str]:
        monkeypatch.setattr(sys, "argv", ["everwrite", group, *words])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        output, errors = capsys.readouterr()
        return int(str(caught.value.code or 0)), output + errors

    return command


@pytest.mark.slow
def test_commands_set_show_compare_and_go_back(run: Any) -> None:
    assert run("get") == (0, "version 0, no settings have been made yet\n")
    assert run("diff") == run("history") == (0, "")
    assert run("set", "buckets.a.policy=siblings", "regions.us-east.weight=0.5")[0] == 0
    assert run("set", "features.alerts=off", "regions.us-east.weight=", "--expect=1")[0] == 0
    assert run("set", "features.alerts=on", "--expect=1")[0] == 1
    shown = "version 2, us-east leads in term 1\nbuckets.a.policy=siblings\nfeatures.alerts=off\n"
    assert run("get") == (0, shown)
    assert run("get", "buckets") == (0, "buckets.a.policy=siblings\n")
    assert json.loads(run("get", "features.alerts", "--output=json")[1]) == {"features.alerts": False}
    assert run("get", "regions")[0] == 2
    assert run("diff") == (0, "+ features.alerts=off\n- regions.us-east.weight=0.5\n")
    assert run("diff", "1") == run("diff")
    assert run("diff", "2", "0") == (0, "- buckets.a.policy=siblings\n- features.alerts=off\n")
    assert run("diff", "7")[0] == run("diff", "1", "2", "3")[0] == 2
    assert run("rollback", "1", "--dry-run") == (0, run("diff", "2", "1")[1] + "dry run: nothing was changed\n")
    assert run("rollback", "8", "--dry-run")[0] == run("rollback", "1", "--dry-run", "--expect=1")[0] == 2
    assert run("rollback", "1") == (0, "version 3, us-east leads in term 1\n")
    assert run("rollback", "8")[0] == 1
    lines = run("history")[1].splitlines()
    assert [line.split(",")[0] for line in lines if line.startswith("version")] == [
        "version 1",
        "version 2",
        "version 3",
    ]
    assert lines[-2:] == ["  - features.alerts=off", "  + regions.us-east.weight=0.5"]
    assert json.loads(run("diff", "--output=json")[1])[0] == {"path": "features.alerts", "before": False, "after": None}
    assert run("lead", "us-east")[0] == 0


@pytest.mark.slow
def test_a_file_has_all_settings(run: Any) -> None:
    run("set", "regions.us-east.weight=0.5")
    Path("all.toml").write_text('[buckets."a.b"]\npolicy = "siblings"\n[features]\nalerts = false\n')
    assert run("set", "--file=all.toml", "features.resolvers=off")[0] == 0
    assert run("get")[1].splitlines()[1:] == [
        "buckets.a.b.policy=siblings",
        "features.alerts=off",
        "features.resolvers=off",
    ]
    settings = json.loads(run("get", "--output=json")[1])["settings"]
    Path("all.json").write_text(json.dumps(settings))
    assert run("set", "--file=all.json") == (0, "version 2, us-east leads in term 1\n")
    too_deep = ("c.toml", "x = " + "[" * 100_000), ("c.json", "[" * 1_000_000)
    for name, text in (("a.toml", "x"), ("a.json", "{"), ("b.toml", "x = 1"), ("b.json", "[]"), *too_deep):
        Path(name).write_text(text)
        status, output = run("set", f"--file={name}")
        assert (status, name in output) == (2, True)
    assert run("set", "--file=absent.toml")[0] == run("set")[0] == 2


def test_a_dry_run_prints_the_plan_and_fails_if_it_is_refused(run: Any) -> None:
    assert run("set", "buckets.us:.regions=us-east", "--dry-run")[1].splitlines() == [
        "+ buckets.us:.regions=us-east",
        "plan: bucket us: (size unknown) removed from apac, eu [irreversible]",
        "plan:   ends the guarantee: a second region has a copy",
        "dry run: nothing was changed",
    ]
    status, said = run("set", "buckets.us:*.regions=us-east", "--dry-run")
    assert (status, "refused: the prefix us:* is literal" in said) == (1, True)
    assert json.loads(run("set", "features.alerts=off", "--dry-run", "--output=json")[1])["version"] == 0


def test_a_residency_rule_succeeds_only_once_it_is_enforced(run: Any, residency: list[Any], monkeypatch: Any) -> None:
    monkeypatch.setattr("everwrite.server.tools.cmdline.config.LOOK_SECONDS", 0)
    rule = "set", "buckets.us:.regions=us-east"
    Path("all.toml").write_text('[buckets."us:"]\nregions = "us-east"\n')
    residency[:] = [in_phase("narrow")]
    for command in rule, rule, ("set", "--file=all.toml"), ("rollback", "1"):
        status, said = run(*command, "--wait=0")
        assert (status, "not enforced yet (phase narrow; eu/eu-0: working)" in said) == (1, True)
    assert run("set", "features.alerts=off")[0] == 0
    residency[:] = [None, in_phase("done") | {"rules": ["earlier"]}, in_phase("drain"), in_phase("purge")]
    assert (run(*rule)[0], residency) == (0, [in_phase("purge")])


def test_a_terminal_is_asked_and_its_answer_counts_for_one_version(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    rule = "set", "buckets.us:.regions=us-east"
    monkeypatch.setattr(plans, "_asks", lambda yes: not yes)
    monkeypatch.setattr("click.confirm", lambda *_, **__: False)
    assert run(*rule)[1].endswith("cancelled: nothing was changed\n")
    monkeypatch.setattr("click.confirm", lambda *_, **__: run("set", "features.alerts=off")[0] == 0)
    assert "version 1 is current, not 0" in run(*rule)[1]
    monkeypatch.delattr("click.confirm")
    assert run(*rule, "--yes")[0] == 0


def test_a_terminal_is_asked_before_a_lost_home_is_sealed(
    run: Any, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = node.planner.state()._replace(homes={b"orders:": Home("apac")})
    node.planner.state, node.planner.conditions = lambda: state, lambda: Conditions(unreachable=["apac"])
    monkeypatch.setattr(plans, "_asks", lambda yes: not yes)
    monkeypatch.setattr("click.confirm", lambda *_, **__: False)
    move = "move", "orders:", "eu", "--force"
    status, said = run(*move, group="home")
    assert (status, "have not left apac are set aside" in said, node.homes.moved) == (1, True, {"orders:": "apac"})
    assert run(*move, "--seal", "--yes", group="home")[0] == run(*move, "--merge", group="home")[0] == 0
