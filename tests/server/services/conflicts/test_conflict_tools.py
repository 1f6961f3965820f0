"""The journal, the policies and the handlers of one node, and the commands that ask for them."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

import everwrite
from everwrite.api.database import Database
from everwrite.bindings.discarded import LOST, ROLLBACK, Discarded
from everwrite.errors import ServerError, SiblingsError
from everwrite.replica.store import clock_of
from everwrite.server.common.settings.policies import Policies, Policy
from everwrite.server.services.conflicts.journal import Journal
from everwrite.server.services.conflicts.resolver_worker import Sibling
from everwrite.server.services.conflicts.resolvers import Resolvers
from everwrite.server.services.web.app import make_app
from everwrite.server.services.web.routing import AUTHORIZE_KEY, USER_KEY
from everwrite.server.tools.cmdline import cli
from everwrite.server.tools.cmdline.resolver import _search
from tests.server.services.web.routes import test_ring_routes
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.node_calls import answer_with
from tests.support.native import keep_notes
from tests.support.stores import open_store

NAMES = {1: ("us", "us-0"), 2: ("eu", "eu-0")}


def names() -> dict[int, tuple[str, str]]:
    return {number << 16 | 1: name for number, name in NAMES.items()}


def journal(store: Database, folder: Path, *, keep_bytes: int = 1 << 20, keep_seconds: int = 0) -> Journal:
    keep_notes(store)
    return Journal(
        store,
        folder,
        keep_seconds=keep_seconds,
        keep_bytes=keep_bytes,
        bucket_of=lambda key: b"price:" if key.startswith(b"price:") else b"",
        names=names,
    )


def clash(store: Database, other: Database, *keys: bytes, size: int = 0) -> None:
    """Have two stores write keys concurrently, and hear of each other."""
    for key in keys:
        store[key] = b"here".ljust(size)
        other[key] = b"there".ljust(size)
    everwrite.sync(store, other)


@pytest.fixture
def stores() -> tuple[Database, Database]:
    return open_store(1), open_store(2)


def test_a_journal_keeps_what_lost_and_finds_it(stores: tuple[Database, Database], tmp_path: Path) -> None:
    store, other = stores
    kept = journal(store, tmp_path / "journal")
    clash(store, other, b"price:1", b"price:2", b"name")
    kept.take()
    assert {each.key for each in kept.find()} == {b"price:1", b"price:2", b"name"}
    assert [each.key for each in kept.find(prefix=b"price:", limit=1)] == [b"price:2"]
    assert len(kept.find(region="us")) + len(kept.find(region="eu")) == 3
    assert kept.find(rule="type") == kept.find(since_ms=1 << 50) == kept.find(until_ms=1) == []
    assert kept.kept == {("price:", "lww"): 2, ("", "lww"): 1}
    found = kept.find(prefix=b"name")[0]
    assert kept.get(found.id) == found
    assert kept.get("x") is kept.get("00" * 16) is None
    assert {kept.shown(found)[side]["region"] for side in ("winner", "loser")} == {"us", "eu"}
    # The same conflict, found again after a crash, is one.
    kept.close()
    assert kept.find() == []
    again = journal(store, tmp_path / "journal")
    assert len(again.find()) == 3
    assert again.statistics()["journal_entries"] == 3
    again.close()


@pytest.mark.slow
def test_the_oldest_go_first_and_large_values_are_only_named(stores: tuple[Database, Database], tmp_path: Path) -> None:
    store, other = stores
    kept = journal(store, tmp_path / "journal", keep_bytes=100_000)
    for number in range(50):
        clash(store, other, b"%d" % number, size=2000)
        kept.take()
    found = [int(each.key) for each in kept.find()]
    assert found == sorted(found, reverse=True)
    assert found[0] == 49
    assert 10 < len(found) < 30
    clash(store, other, b"large", size=2 << 20)
    kept.take()
    large = kept.find(prefix=b"large")[0]
    assert (large.left_out, large.loser_value, kept.left_out) == (True, None, 1)
    kept.close()


def test_a_policy_holds_for_the_longest_prefix_until_another_one_is_told() -> None:
    changes: list[int] = []
    told: dict[bytes, Policy] = {}
    configured = {b"a": Policy("siblings"), b"ab": Policy("custom", "shop:merge")}
    policies = Policies(open_store(1), configured, ["shop:other"])
    policies.followers.append(lambda: changes.append(1))
    assert [policies.policy_of(key).name for key in (b"", b"a1", b"ab1")] == ["lww", "siblings", "custom"]
    assert policies.resolves
    told |= {b"ab": Policy("lww"), b"c": Policy("custom", "shop:other"), b"d": Policy("custom", "os:system")}
    policies.follow(told)
    assert [policies.bucket_of(key) for key in (b"ab1", b"c", b"e")] == [b"ab", b"c", b""]
    assert [policies.policy_of(key).name for key in (b"c", b"d")] == ["custom", "siblings"]
    policies.handlers = False
    policies.refresh()
    assert (policies.policy_of(b"c").name, policies.resolves) == ("siblings", False)
    told[b"ab"] = told[b"c"] = told[b"d"] = Policy("")
    policies.follow(told)
    policies.refresh()
    assert [each["prefix"] for each in policies.shown()] == ["a"]
    assert len(changes) == 3


def longest(siblings: Sequence[Sibling]) -> bytes:
    return max((each.value for each in siblings), key=lambda value: (len(value), value))


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(
    ("handler", "law"),
    [
        (longest, None),
        (lambda siblings: siblings[0].value, "order"),
        (lambda siblings: b"%d" % len(siblings), "idempotent"),
        (lambda siblings: b"+".join(sorted({each.value for each in siblings})), "associative"),
        (lambda siblings: None, "bytes"),
        (lambda siblings: siblings[2].value, "bytes"),
    ],
)
def test_what_a_handler_breaks_is_found(handler: Any, law: str | None) -> None:
    found = _search(handler, [], 300)
    assert (found is None) if law is None else (found is not None and law in found[0])
    if found is not None:
        assert len(found[1]) <= 3


@pytest.mark.slow
def test_a_worker_that_hangs_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "handlers_of_a_test.py").write_text(
        "import time\n\n\ndef hang(siblings):\n    time.sleep(60)\n\n\ndef first(siblings):\n    print('noise')\n"
        "    return min(each.value for each in siblings)\n\n\ndef greedy(siblings):\n    return bytes(1 << 30)\n"
    )
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{':'.join(sys.path)}")
    one, two = open_store(1), open_store(2)
    module = "handlers_of_a_test"
    policies = Policies(
        one, {f"{name}:".encode(): Policy("custom", f"{module}:{name}") for name in ("hang", "first", "greedy")}, []
    )
    two.set_policies({b"hang:": "siblings", b"first:": "siblings", b"greedy:": "siblings"})
    clash(one, two, b"hang:", b"first:", b"greedy:")
    resolvers = Resolvers(one, policies, reply=lambda number, data: None, names=names, timeout_seconds=0.3)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(resolvers.run)
            assert await resolvers.value(b"first:") == b"here"
            for key in (b"hang:", b"greedy:"):
                with pytest.raises(SiblingsError, match="gave no answer"):
                    await resolvers.value(key)
            one[b"first:"] = b"now"
            assert await resolvers.value(b"first:") == b"now"
            two[b"first:"] = b"then"
            everwrite.sync(one, two)
            assert await resolvers.value(b"first:") == b"now"
            assert await resolvers.value(b"none") is None
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert resolvers.outcomes == {"resolved": 2, "timeout": 1, "failed": 2}


# -- the commands -------------------------------------------------------------------------------------


Written = list[tuple[bytes, ...]]


@pytest.fixture
def written() -> Written:
    """The writes that commands have sent to `node`: method, path and body."""
    return []


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: Written) -> Iterator[FakeNode]:
    """A node whose journal has two conflicts of `price:1`, and of `price:2` a value that was deleted elsewhere."""
    node = FakeNode()
    store, other = open_store(1), open_store(2)
    node.journal = journal(store, tmp_path / "journal")
    clash(store, other, b"price:1")
    clash(store, other, b"price:1")
    store[b"price:2"] = b"x"
    everwrite.sync(store, other)
    store[b"price:2"] = b"y"
    del other[b"price:2"]
    everwrite.sync(store, other)
    node.journal.take()

    def guarded(node):
        app = make_app(node)
        return lambda scope, *rest: app({**scope, USER_KEY: b"", AUTHORIZE_KEY: lambda *_, **__: None}, *rest)

    async def execute(words, _level, _positions):
        if words[0] != b"PEXPIRETIME":
            written.append(words)
        return SimpleNamespace(reply=b":-1\r\n")

    monkeypatch.setattr(test_ring_routes, "make_app", guarded)
    monkeypatch.setattr(node.store, "now_ms", store.now_ms, raising=False)
    monkeypatch.setattr(node.intake, "execute", execute)

    def call_node(_address: str, method: str, path: str, body: bytes | None = None) -> Any:
        code, answer = call(node, method, path, body or b"")
        if code >= 400:
            raise ServerError(answer["error"]["message"])
        return answer

    answer_with(monkeypatch, call_node)
    yield node
    node.journal.close()


def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str]:
    monkeypatch.setattr(sys, "argv", ["everwrite", *words])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    output, errors = capsys.readouterr()
    return int(str(caught.value.code or 0)), output + errors


@pytest.mark.usefixtures("node")
def test_conflicts_are_shown_and_restored(
    written: Written, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    status, output = run(monkeypatch, capsys, "conflicts", "list", "--prefix", "price:")
    assert (status, len(output.splitlines())) == (0, 4)
    found = json.loads(run(monkeypatch, capsys, "conflicts", "list", "--output=json")[1])
    for each in found:
        assert (result := run(monkeypatch, capsys, "conflicts", "restore", each["id"]))[0] == 0, result
    assert {words[1] for words in written} == {b"price:1", b"price:2"}
    assert {(words[0], *words[2:]) for words in written} <= {
        (b"DEL",),
        *((b"SET", x) for x in (b"here", b"there", b"y")),
    }
    assert json.loads(run(monkeypatch, capsys, "conflicts", "show", found[0]["id"])[1])["id"] == found[0]["id"]
    lines = run(monkeypatch, capsys, "conflicts", "export", "--rule=lww")[1].splitlines()
    assert len([json.loads(line) for line in lines]) == 3
    assert run(monkeypatch, capsys, "conflicts", "show", "nothing")[0] == 1


@pytest.mark.slow
def test_another_policy_is_tried_and_applied(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "tried_in_a_test.py").write_text("def join(s):\n    return b'+'.join(sorted(e.value for e in s))\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    replay = ("conflicts", "replay", "--bucket=price:")
    # A delete that hadn't seen a write doesn't take it away then.
    assert "3 of 3 conflicts" in run(monkeypatch, capsys, *replay, "--policy=custom:tried_in_a_test:join")[1]
    assert "here+there" in run(monkeypatch, capsys, *replay, "--policy=custom:tried_in_a_test:join")[1]
    assert "0 of 3 conflicts" in run(monkeypatch, capsys, *replay, "--policy=lww")[1]
    assert run(monkeypatch, capsys, *replay, "--policy=newest")[0] == 2
    status, output = run(monkeypatch, capsys, *replay, "--policy=siblings", "--apply")
    assert (status, "price: has the policy siblings now" in output) == (0, True)
    assert "bucket price: policy siblings" in run(monkeypatch, capsys, "ownership")[1]
    assert run(monkeypatch, capsys, "bucket", "set", "price:", "policy=custom", "resolver=shop.carts:merge")[0] == 0
    assert run(monkeypatch, capsys, "bucket", "set", "price:", "colour=red")[0] == 2
    assert run(monkeypatch, capsys, "bucket", "set", "price:", "policy=newest")[0] == 1
    assert run(monkeypatch, capsys, "bucket", "clear", "price:")[1].splitlines() == [
        "prefix  policy  resolver",
        "plan: bucket price: (size unknown) merged by lww instead of custom",
        "plan:   ends the guarantee: concurrent values are kept",
    ]


@pytest.mark.slow
def test_a_handler_is_checked_by_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "checked_in_a_test.py").write_text(
        "def good(s):\n    return max(e.value for e in s)\n\n\ndef bad(s):\n    return s[0].value\n"
    )
    assert run(monkeypatch, capsys, "resolver", "check", "checked_in_a_test:good")[0] == 0
    status, output = run(
        monkeypatch, capsys, "resolver", "check", "checked_in_a_test:bad", "--example=a", "--example=b"
    )
    assert (status, "order of siblings matters" in output) == (1, True)
    assert run(monkeypatch, capsys, "resolver", "check", "checked_in_a_test:none")[0] == 2


def test_what_is_asked_for_wrongly_is_refused() -> None:
    node = FakeNode()
    for query in ("rule=x", "limit=0", "limit=x", "since_ms=-1", "colour=red"):
        assert call(node, "GET", f"/v1/conflicts?{query}")[0] == 400
    assert call(node, "GET", "/v1/conflicts/x")[0] == 404
    for body in (b"", b"{}", b'{"prefix": ""}', b'{"prefix": "a", "policy": "x"}'):
        assert call(node, "POST", "/v1/buckets", body)[0] == 400


def test_a_damaged_journal_goes_aside_and_the_node_serves(stores: tuple[Database, Database], tmp_path: Path) -> None:
    store, other = stores
    kept = journal(store, tmp_path / "journal")
    clash(store, other, b"a")
    kept.close()
    identity = tmp_path / "journal" / "IDENTITY"
    identity.write_bytes(b"x" + identity.read_bytes()[1:])
    again = journal(store, tmp_path / "journal")
    assert again.find() == []
    clash(store, other, b"b")
    again.take()
    assert [each.key for each in again.find()] == [b"b"]
    again.close()
    assert sorted(path.name.partition("-")[0] for path in tmp_path.iterdir()) == ["journal", "journal.damaged"]


@pytest.mark.soak
def test_what_has_expired_takes_no_room(stores: tuple[Database, Database], tmp_path: Path) -> None:
    store, other = stores
    kept = journal(store, tmp_path / "journal", keep_bytes=1 << 30, keep_seconds=1)
    for number in range(20):
        clash(store, other, b"%d" % number, size=1 << 20)
        kept.take()
    entries = kept._entries
    assert entries is not None
    entries.set_time(entries.now_ms() + 5000)
    kept.tidy()
    assert entries.statistics()["table_bytes"] < 1 << 20
    assert kept.find() == []
    kept.close()


def test_a_clock_step_that_the_node_holds_back_removes_no_entry(
    stores: tuple[Database, Database], tmp_path: Path
) -> None:
    store, other = stores
    kept = journal(store, tmp_path / "journal", keep_seconds=600)
    clash(store, other, b"key")
    kept.take()
    assert kept._entries is not None
    now_ms = kept._entries.now_ms()
    clock = clock_of(store)
    clock.simulate(now_ms, 0)
    clock.read()
    clock.guarded = True
    for each in (clock, clock_of(kept._entries)):
        each.simulate(now_ms + 3_600_000, 0)
    kept.tidy()
    clock_of(kept._entries).simulate(now_ms, 0)
    assert [each.key for each in kept.find()] == [b"key"]
    kept.close()


def test_a_counter_that_is_hidden_comes_back_as_its_value(stores: tuple[Database, Database], tmp_path: Path) -> None:
    store, other = stores
    kept = journal(store, tmp_path / "journal")
    for key in (b"1", b"2"):
        store.counter(key).increment(41)
        other.set(key).add(b"x")
    everwrite.sync(store, other)
    kept.take()
    assert {each.key: (each.rule, store.kind(each.key)) for each in kept.find()} == {
        key: ("type", store.kind(key)) for key in (b"1", b"2")
    }
    assert {each.loser_value or each.value for each in kept.find()} == {b"41"}
    kept.close()


def test_a_policy_that_nobody_understands_keeps_everything() -> None:
    policies = Policies(open_store(1), {}, [])
    policies.follow({b"a": Policy("newest")})
    assert [each["policy"] for each in policies.shown()] == ["siblings"]


def test_what_an_earlier_release_has_set_holds_until_it_is_set_anew() -> None:
    store, told = open_store(1), dict[bytes, Policy]()
    store.system_set(b"bucket/cart:", msgspec.msgpack.encode(Policy("siblings")))
    store.system_set(b"bucket/odd:", b"\xff")
    policies = Policies(store, {b"cart:": Policy("lww")}, [])
    assert [policies.policy_of(key).name for key in (b"cart:1", b"odd:1", b"x")] == ["siblings", "siblings", "lww"]
    told[b"cart:"] = Policy("")
    policies.follow(told)
    assert policies.policy_of(b"cart:1").name == "lww"


def test_lost_writes_are_exempt_from_the_size_limits_and_count_for_a_day_across_restarts(tmp_path: Path) -> None:
    store, value = open_store(1), bytes(2 << 20)
    now = store.now_ms()
    first = journal(store, tmp_path, keep_bytes=1000)
    first.keep_void(LOST, [Discarded(b"paid", LOST, "string", now, (2, 9), (1, 1), None, value)])
    first.keep_void(ROLLBACK, [Discarded(b"open", ROLLBACK, "string", now, (2, 9), (1, 3), None, bytes(2000))])
    first.close()
    again = journal(store, tmp_path, keep_bytes=1000)
    assert [(each.key, each.loser_value) for each in again.find()] == [(b"paid", value)]
    assert again.recently_lost("lost") == (1, 0)
    store.set_time(now + 25 * 3600_000)
    assert again.recently_lost("lost") == (0, 0)
    again.close()
