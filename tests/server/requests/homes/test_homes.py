"""Homes of buckets: what one node makes of the moves that it has heard of, over HTTP and by command."""

from __future__ import annotations

import json
import sys
from typing import Any
from unittest.mock import MagicMock

import pytest

from everwrite.crdt.database_keys import database_prefix, instance_id
from everwrite.errors import Unavailable
from everwrite.server.requests.homes.home_table import ARRIVING, HERE, HomeTable
from everwrite.server.requests.homes.moves import Move
from everwrite.server.tools.cmdline import cli
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.homes import HomeParts
from tests.support.doubles.node_calls import answer_with
from tests.support.stores import open_store

FAR = 0xABCD0001
CONFIGURED = {b"orders:": "eu", b"orders:us:": "us"}


def test_the_longest_prefix_says_where_a_key_is_written() -> None:
    table = HomeTable(open_store(1), "eu", CONFIGURED)
    assert table.home_of(b"orders:1") is None
    assert table.home_of(b"orders:us:1") == "us"
    assert table.home_of(b"cart") is None
    assert table.home_of_all([b"cart", b"orders:us:1"]) == "us"
    assert HomeTable(open_store(2), "us", CONFIGURED).home_of(b"orders:1") == "eu"


@pytest.mark.trio
async def test_a_region_is_the_home_of_a_key_by_its_longest_prefix() -> None:
    homes = HomeParts(open_store(1), "eu", CONFIGURED | {b"orders:us:eu:": "eu"}, MagicMock(), MagicMock()).homes
    keys = b"orders:1", b"orders:us:1", b"orders:us:eu:1", b"orders", b"cart"
    assert [*map(homes.is_home, keys)] == [True, False, True, False, False]


def test_a_regional_key_has_an_owner_in_a_cluster_without_homes() -> None:
    table = HomeTable(open_store(1), "eu", {})
    assert table.has_own(database_prefix(instance_id(1, "eu")) + b"k")
    assert not table.has_own(database_prefix(1) + b"k")


def test_the_new_home_writes_once_it_has_all_that_the_old_one_had() -> None:
    store = open_store(1)
    table = HomeTable(store, "us", CONFIGURED)
    table.take(Move(b"orders:", 7, 1, "us"))
    assert (table.home_of(b"orders:1"), table.numbers[b"orders:"]) == ("us", ARRIVING)
    table.take(Move(b"orders:", 7, 1, "us", {FAR: 5}))
    assert table.home_of(b"orders:1") == "us"
    store.claim({FAR: 5})
    assert table.refresh()
    assert (table.home_of(b"orders:1"), table.numbers[b"orders:"]) == (None, HERE)
    # So it is after a restart.
    assert HomeTable(store, "us", CONFIGURED).home_of(b"orders:1") is None


def test_a_stored_move_outdates_the_table() -> None:
    table = HomeTable(store := open_store(1), "us", {})
    HomeTable(store, "us", {}).take(Move(b"o", 7, 1, "eu", {}))
    assert table.is_outdated()
    table.refresh()
    assert not table.is_outdated()


def test_an_older_move_is_refused_and_a_later_one_closes_at_once() -> None:
    table = HomeTable(open_store(1), "us", {})
    table.take(Move(b"o", 7, 1, "us", {}))
    assert table.home_of(b"o") is None
    table.take(Move(b"o", 9, 1, "ap"))
    assert table.home_of(b"o") == "ap"
    with pytest.raises(Unavailable, match="moved again"):
        table.take(Move(b"o", 7, 1, "us", {}))
    table.take(Move(b"o", 9, 1, "ap", {}))
    table.take(Move(b"o", 9, 1, "ap"))  # late
    assert table.home_of(b"o") == "ap"
    table.take(Move(b"o", 11, 1, "", {}))
    assert (table.home_of(b"o"), table.moves()[0][1]) == (None, True)


def test_a_cleared_prefix_is_global_once_its_last_homes_writes_have_arrived() -> None:
    table = HomeTable(store := open_store(1), "ap", CONFIGURED)
    table.take(Move(b"orders:us:", 7, 1, "", {FAR: 5}))
    assert table.routes()[b"orders:us:"] == ARRIVING
    store.claim({FAR: 5})
    assert table.refresh()
    assert (table.routes()[b"orders:us:"], table.lapsed_routes()[b"orders:us:"]) == (0, 0)
    assert [table.home_of(key) for key in (b"orders:us:1", b"orders:1")] == [None, "eu"]


def test_of_two_moves_in_the_same_moment_one_counts_everywhere() -> None:
    tables = [HomeTable(open_store(number), region, {}) for number, region in enumerate(("us", "ap"), 1)]
    moves = [Move(b"o", 7, 1, "us", {}), Move(b"o", 7, 2, "ap", {})]
    tables[0].take(moves[0])
    tables[0].take(moves[1])
    tables[1].take(moves[1])
    with pytest.raises(Unavailable):
        tables[1].take(moves[0])
    assert [table.home_of(b"o") for table in tables] == ["ap", None]


def test_a_prefix_may_go_back_to_the_home_of_a_shorter_one() -> None:
    table = HomeTable(open_store(1), "us", CONFIGURED)
    table.take(Move(b"orders:new:", 7, 1, "us", {}))
    assert table.home_of(b"orders:new:1") is None
    table.take(Move(b"orders:new:", 8, 1, None, {}))
    assert table.home_of(b"orders:new:1") == "eu"
    assert [move.prefix for move, _ in table.moves()] == [b"orders:", b"orders:us:"]


def test_a_database_overrides_its_buckets_until_its_last_writes_are_here() -> None:
    store, prefix = open_store(1), database_prefix(2)
    table = HomeTable(store, "eu", CONFIGURED)
    table.take(Move(prefix, 7, 1, "ap", {}))
    keys = prefix + b"orders:1", prefix + b"cart", database_prefix(3) + b"cart", b"cart"
    assert [table.home_of(key) for key in keys] == ["ap", "ap", None, None]
    table.take(Move(prefix, 8, 1, None, {FAR: 5}))
    assert table.home_of(keys[0]) == "eu"
    store.claim({FAR: 5})
    table.refresh()
    assert [table.home_of(prefix + key) for key in (b"orders:1", b"orders:us:1", b"cart")] == [None, "us", None]


def test_a_region_that_is_drained_writes_nothing() -> None:
    one, other = open_store(1), open_store(2)
    table, beside = HomeTable(one, "us", CONFIGURED), HomeTable(other, "ap", CONFIGURED)
    table.take(Move(b"free:", 6, 1, "", {}))
    table.take(Move(b"", 7, 1, "ap", {}, "us"))
    assert [table.home_of(key) for key in (b"cart", b"free:1", b"orders:1", b"orders:us:1")] == ["ap", "ap", "eu", None]
    assert (table.drained(), [move.prefix for move, _ in table.moves()]) == (
        {"us": "ap"},
        [b"free:", b"orders:", b"orders:us:"],
    )
    for batch in one.changes(other.applied):
        other.apply(batch)
    assert beside.refresh()
    assert (beside.home_of(b"cart"), beside.home_of(b"free:1"), beside.drained()) == (None, None, {"us": "ap"})
    with pytest.raises(Unavailable):
        table.take(Move(b"", 5, 1, None, {}, "us"))
    table.take(Move(b"", 8, 1, None, {}, "us"))
    assert (table.home_of(b"cart"), table.drained()) == (None, {})


def test_what_others_have_written_down_counts() -> None:
    one, other = open_store(1), open_store(2)
    HomeTable(one, "eu", {}).take(Move(b"o", 7, 1, "us", {}))
    table = HomeTable(other, "ap", {b"o": "ap"})
    assert table.home_of(b"o") is None
    for batch in one.changes(other.applied):
        other.apply(batch)
    assert table.refresh()
    assert table.home_of(b"o") == "us"


def test_http_moves_a_home() -> None:
    node = FakeNode()
    assert call(node, "GET", "/v1/homes")[1][0]["region"] == "apac"
    body = {"prefix": "orders:", "region": "us-east"}
    status, shown = call(node, "POST", "/v1/homes", json.dumps(body).encode())
    assert (status, shown[0]["region"]) == (200, "us-east")
    status, refused = call(node, "POST", "/v1/homes", json.dumps(body | {"region": "gone"}).encode())
    assert (status, refused["error"]["code"]) == (503, "too_few_replicas")
    for wrong in (b"", b"{}", b'{"prefix": ""}', b'{"prefix": "a", "region": ""}', b'{"prefix": "a", "home": "b"}'):
        assert call(node, "POST", "/v1/homes", wrong)[0] == 400
    for wrong in (b'{"database": 0}', b'{"database": 16}', b'{"prefix": "a", "database": 1}'):
        assert call(node, "POST", "/v1/homes", wrong)[0] == 400


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        (["move", "orders:", "us-east"], "orders:  us-east  2023-11-14 22:13:20.123+00:00"),
        (["move", "--database", "2", "us-east"], "database 2  us-east"),
        (["clear", "orders:", "--output=json"], '"region": null'),
    ],
)
def test_the_command_shows_the_homes(
    arguments: list[str], shown: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeNode()

    def answer(_address: str, method: str, path: str, body: bytes = b"") -> Any:
        return call(node, method, path, body)[1]

    answer_with(monkeypatch, answer)
    monkeypatch.setattr(sys, "argv", ["everwrite", "home", *arguments])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    assert caught.value.code == 0
    assert shown in capsys.readouterr().out


@pytest.mark.parametrize(
    ("has_data", "cut", "serves"), [(True, {7: 1}, False), (False, {7: 1}, True), (False, None, False)]
)
def test_a_node_without_data_leaves_the_wait_for_a_cut_to_the_leader(has_data, cut, serves):
    table, move = HomeTable(open_store(1), "us", CONFIGURED), Move(b"orders:", 5, 2, "us", cut)
    table.needs_leases = has_data
    table.learn([move])
    table.refresh()
    assert table.serves(move) == serves
