"""`ownership` and `conflicts list --unreplicated`."""

import json
import re
from operator import itemgetter

import pytest
from click.testing import CliRunner

from everwrite.crdt.database_keys import database_prefix
from everwrite.errors import ServerError
from everwrite.server.tools.cmdline.cli import cli
from everwrite.util.json_bytes import shown_bytes
from tests.support.doubles.fake_node import FakeMissed
from tests.support.doubles.node_calls import answer_with

AT_MS, AT = 1_700_000_000_123, "2023-11-14 22:13:20.123+00:00"
ROW = {
    "database": None, "prefix": None, "scope": "global", "region": None, "owner": None, "failover": None,
    "moving": False, "fenced": [], "policy": "lww", "keys": 1, "bytes": 9, "complete": True, "limit_bytes": None,
    "unreplicated_keys": 0,
}  # fmt: skip
HOME = {"prefix": "o:", "database": 0, "region": "eu", "moved_ms": AT_MS, "moving": False, "failover": "automatic"}
TAKEN = {
    "database": 1, "region": "apac", "served_by": "eu", "served_as": 9, "moving": False,
    "sealed": [{"written_by": "apac", "at_ms": AT_MS}],
}  # fmt: skip
VOID = {
    "id": "1f", "key": shown_bytes(database_prefix(1) + b"job"), "rule": "lost", "type": "string",
    "loser": {"region": "us", "at_ms": AT_MS}, "database": 2, "name": {"text": "job"},
}  # fmt: skip


def page(key, cursor):
    write = {"written_by": "apac", "key": {"text": key}, "type": "list", "elements": [{"value": {"text": "late"}}]}
    write |= {"database": 1, "at_ms": AT_MS, "applied_keys": []}
    return {"writes": [write], "cursor": cursor, "unreachable": ["apac"]}


@pytest.fixture
def answers(monkeypatch):
    found = {
        "/v1/ownership": [ROW | {"database": 0}, ROW | {"database": 1, "region": "apac"}, ROW | {"prefix": "o:"}],
        "/v1/homes": [HOME],
        "/v1/databases": [TAKEN, TAKEN | {"region": "eu", "served_as": 1, "sealed": []}],
        "/v1/buckets": [{"prefix": "o:", "policy": "custom", "resolver": "shop:merge"}],
        "/v1/databases/unreplicated?database=1&cursor=&region=apac": page("jobs", "next"),
        "/v1/databases/unreplicated?database=1&cursor=next&region=apac": page("mail", None),
    }

    def answer(_address, _method, path, _body=None):
        if isinstance(found.get(path), Exception):
            raise found[path]
        if path.startswith("/v1/conflicts?"):
            return [VOID] if "rule=lost" in path and "region=eu" not in path else []
        return FakeMissed().shown() if path == "/v1/regions/missed" else found[path]

    answer_with(monkeypatch, answer)
    return found


def run(line):
    return CliRunner().invoke(cli, line.split())


def test_ownership_has_moves_takeovers_and_resolvers(answers):
    assert run("ownership").stdout.splitlines()[4:] == [
        f"note: bucket o: home eu, automatic failover, since {AT}",
        f"note: database 1 of apac: home eu, as database 9; writes of apac set aside at {AT}",
        "note: bucket o: policy custom, resolver shop:merge",
    ]
    rows = json.loads(run("ownership --output=json").stdout)
    details = [(row["home"], row["instance"], row["resolver"]) for row in rows]
    assert details == [(None, None, None), (None, TAKEN, None), (HOME, None, "shop:merge")]


def test_ownership_groups_buckets_by_rule_and_shows_a_shared_database_as_global(answers):
    regional = ROW | {"scope": "regional", "region": "us", "owner": "us", "failover": "manual"}
    prefixes = ["a:", "a:nested", "b:", "c:", "d:"]
    answers["/v1/ownership"] = [
        regional | {"database": 1, "partial": True},
        *(regional | {"prefix": prefix} for prefix in prefixes),
        *(ROW | {"prefix": prefix, "scope": "homed", "owner": "eu"} for prefix in ("h:", "i:")),
    ]
    lines = [re.split(r"(?<=\S)  +", line) for line in run("ownership").stdout.splitlines()[:7]]
    assert [(*line[:3], *line[5:6]) for line in lines] == [
        ("name", "scope", "home", "keys"),
        ("database 1", "global", "all", "0"),
        ("regional prefixes in database 1 of us", "regional", "us", "1"),
        ("a:, a:nested, b:, c:,", "regional", "us", "4"),
        ("  d: of us",),
        ("h:", "homed", "eu", "1"),
        ("i:", "homed", "eu", "1"),
    ]
    assert len(json.loads(run("ownership --output=json").stdout)) == 8


def test_ownership_shows_the_homes_although_the_keys_cannot_be_counted(answers):
    answers["/v1/ownership"] = refusal = ServerError("no quorum")
    done = run("ownership")
    assert done.exception is refusal
    assert "home eu, automatic failover" in done.stdout
    assert "database 1 of eu: home eu, as database 1" in done.stdout


def test_unreplicated_writes_are_listed_without_naming_a_database(answers):
    done = run("conflicts list --unreplicated")
    outage, missed, discarded, void, heading, first, second = done.stdout.splitlines()
    assert outage.startswith("apac failed at ")
    assert missed == '  "cart:7" (key): written by apac-0 at 2023-11-14 22:13:20.100+00:00'
    assert discarded == "discarded after a change of leader (lost), until `everwrite conflicts restore ID`"
    assert void == f'  "job" (string in database 2): written at {AT}, ID 1f'
    assert heading == "database 1 of apac: set aside from apac, until `everwrite database discard 1 apac`"
    assert (first, second) == ('  "jobs" (list): "late"', '  "mail" (list): "late"')
    assert done.stderr == "2 keys with writes that were set aside; more may arrive from apac\n"


def test_unreplicated_writes_of_every_kind_have_the_same_fields(answers):
    _, *writes = map(json.loads, run("conflicts list --unreplicated --output=json").stdout.splitlines())
    assert [*map(itemgetter("kind", "database", "key", "type", "region", "at_ms"), writes)] == [
        ("missed", 0, {"text": "cart:7"}, None, "apac", AT_MS - 23),
        ("void", 2, {"text": "job"}, "string", "us", AT_MS),
        ("set_aside", 1, {"text": "jobs"}, "list", "apac", AT_MS),
        ("set_aside", 1, {"text": "mail"}, "list", "apac", AT_MS),
    ]


def test_unreplicated_writes_are_filtered(answers):
    lines = run("conflicts list --unreplicated --prefix=j --output=json").stdout.splitlines()
    found = [(each["kind"], each.get("key")) for each in map(json.loads, lines)]
    assert found == [("outage", None), ("void", {"text": "job"}), ("set_aside", {"text": "jobs"})]
    assert run("conflicts list --unreplicated --region=eu").stdout == ""
    assert "cannot be combined with --rule" in run("conflicts list --unreplicated --rule=lww").stderr
