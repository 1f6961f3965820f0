"""The clients' views of lists, sorted sets, HyperLogLogs, flags and registers, and the choice of a database."""

from __future__ import annotations

import inspect
import math
import pickle
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import product
from typing import Any, assert_type

import pytest

import everwrite
from everwrite.client.commands import safety_of
from everwrite.client.pipeline import Later
from everwrite.errors import OverflowError, ServerError, WrongTypeError
from tests.client.test_client import Twin
from tests.support.serving import Serving, served
from tests.support.stores import exchange, open_store

Call = Callable[..., Any]
ENDS = (None, 0, 1, 9, -1, -9)


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serving]:
    with served(tmp_path_factory.mktemp("store")) as host:
        yield host


@pytest.fixture(params=["blocking", "asyncio", "pipeline"])
def call(request: pytest.FixtureRequest, host: Serving) -> Iterator[Call]:
    """Runs `call("view.method", *args)` on the key `k`, in each mode."""
    host.store.delete(b"k")
    recorded = request.param == "pipeline"

    def run(name: str, *args: Any, **options: Any) -> Any:
        view, method = name.split(".")
        target = twin.client.pipeline() if recorded else twin.client
        result = twin.do(lambda _: getattr(getattr(target, view)(b"k"), method)(*args, **options))
        return target.run()[0] if recorded else result

    with ExitStack() as stack:
        twin = Twin("blocking" if recorded else request.param, stack, f"127.0.0.1:{host.port}")
        yield run


def test_lists(call: Call, host: Serving) -> None:
    assert [call("sequence.extend", []), call("sequence.extend", [b"b", b"c"])] == [0, 2]
    assert [call("sequence.append", b""), call("sequence.appendleft", b"a"), call("sequence.size")] == [3, 4, 4]
    items = list(host.store.sequence(b"k"))
    assert items == [b"a", b"b", b"c", b""]
    for start, stop in product(ENDS, ENDS):
        assert call("sequence.slice", start, stop) == items[start:stop]
    call("sequence.put", -2, b"x")
    assert [call("sequence.at", 2), call("sequence.remove", b"b"), call("sequence.remove", b"b")] == [b"x", True, False]
    assert [call("sequence.pop"), call("sequence.popleft")] == [b"", b"a"]
    with pytest.raises(IndexError):
        call("sequence.at", 1)
    call("sequence.trim", stop=0)
    with pytest.raises(IndexError):
        call("sequence.pop")


def test_sorted_sets_answer_as_the_embedded_store(call: Call) -> None:
    scores = {b"a": 1, b"b": 2.5, b"c": math.inf, b"d": -3, b"e": 0.1, b"f": 7}
    steps: list[tuple[Any, ...]] = [
        ("add", b"a", 1), ("add", b"g", 4), ("increment", b"e", 0.2), ("increment", b"h"), ("score", b"c"),
        ("score", b"x"), ("range",), ("range", 0, 2.5), ("first",), ("last", 2), ("count", 1), ("rank", b"d"),
        ("rank", b"x"), ("reverse_rank", b"a"), ("at", -1), ("ranks", 1, -1), ("discard", b"a", b"x"), ("discard",),
        ("discard_ranks", 1, 2), ("pop_first",), ("pop_last",), ("range",),
    ]  # fmt: skip
    with open_store(1) as db:
        board = db.sorted_set(b"k")
        board.update(scores)
        assert [call("sorted_set.update", {}), call("sorted_set.update", scores)] == [0, len(scores)]
        for condition in ("absent", "present", "greater", "less"):
            for member, score in ((b"b", len(condition)), (condition.encode(), 9)):
                assert call("sorted_set.add", member, score, condition=condition) == board.add(
                    member, score, condition=condition
                )
        for name, *args in steps:
            assert call(f"sorted_set.{name}", *args) == getattr(board, name)(*args), (name, args)
        assert call("sorted_set.range", maximum=8, reverse=True, limit=2) == board.range(
            maximum=8, reverse=True, limit=2
        )
        assert call("sorted_set.size") == len(board)
    assert [call("sorted_set.contains", b"f"), call("sorted_set.contains", b"x")] == [True, False]
    call("sorted_set.clear")
    with pytest.raises(KeyError):
        call("sorted_set.pop_first")
    with pytest.raises(IndexError):
        call("sorted_set.at", 0)


def test_bloom_filters(call: Call) -> None:
    assert call("bloom.reserve", 1e-6, 3, scaling=False) is None
    assert [call("bloom.add", b"a", b"b", b"a"), call("bloom.add")] == [[True, True, False], []]
    with pytest.raises(everwrite.errors.TooLargeError, match="only the first 1 of"):
        call("bloom.add", b"c", b"d")
    assert [call("bloom.contains", b"c", b"d"), call("bloom.count")] == [[True, False], 3]


def test_hyperloglogs(call: Call, host: Serving) -> None:
    host.store.hyperloglog(b"other").add(b"b", b"c")
    assert [call("hyperloglog.add", b"a", b"b"), call("hyperloglog.add", b"a"), call("hyperloglog.add")] == [
        True,
        False,
        False,
    ]
    assert [call("hyperloglog.count"), call("hyperloglog.count", b"other")] == [2, 3]
    call("hyperloglog.merge", b"other")
    assert call("hyperloglog.count") == host.store.hyperloglog(b"k").count() == 3


def test_flags_and_registers_merge_with_concurrent_writes(call: Call, host: Serving) -> None:
    with open_store(2) as other:
        assert call("flag.enabled") is False
        call("flag.enable")
        other.flag(b"k").enable()
        call("flag.disable")
        assert call("flag.enabled") is False
        exchange(host.store, other)
        assert call("flag.enabled") is True
        for view, updates, concurrent in (("max", [5, 5, 7], 8), ("min", [5, 3, 3], -8)):
            with pytest.raises(WrongTypeError):
                call(f"{view}.update", 1)
            call(f"{view}.clear")
            exchange(host.store, other)
            assert call(f"{view}.value") is None
            assert [call(f"{view}.update", value) for value in (5, 3, 7)] == updates
            getattr(other, view)(b"k").update(concurrent)
            exchange(host.store, other)
            assert call(f"{view}.value") == concurrent
        call("min.clear")
        exchange(host.store, other)
        assert call("multi.values") == ()
        call("multi.set", b"here")
        other.multi(b"k").set(b"there")
        exchange(host.store, other)
        assert sorted(call("multi.values")) == [b"here", b"there"]
        call("multi.set", b"both")
        assert call("multi.values") == (b"both",)


def test_bad_arguments(host: Serving) -> None:
    with everwrite.Client(f"127.0.0.1:{host.port}") as client:
        board: Any = client.sorted_set(b"board")
        refused: list[tuple[type[Exception], str, Callable[[], object]]] = [
            (ValueError, "NaN", lambda: board.add(b"m", math.nan)),
            (ValueError, "condition", lambda: board.add(b"m", 1, condition="new")),
            (ValueError, "limit", lambda: board.first(-1)),
            (TypeError, "bytes", lambda: board.update({"m": 1})),
            (TypeError, "number", lambda: board.add(b"m", "1")),
            (OverflowError, "64 bits", lambda: client.max(b"best").update(1 << 63)),
            (OverflowError, "64 bits", lambda: client.counter(b"best").increment(1 << 63)),
            (TypeError, "integer", lambda: board.at(0.5)),
            (ServerError, "0 or 1", lambda: client.execute("EW.SETFLAG", b"on", 2)),
            (ServerError, "no such key", lambda: client.sequence(b"none").put(0, b"v")),
            (ValueError, "other calls use", lambda: client.execute("SUBSCRIBE", "news")),
            (ValueError, "other calls use", lambda: client.execute("MULTI")),
            (ValueError, "database=", lambda: client.execute("select", 1)),
        ]
        for error, message, attempt in refused:
            with pytest.raises(error, match=message):
                attempt()
        assert not any(map(client.exists, (b"board", b"best", b"on")))


@pytest.mark.parametrize(
    "command", ["RPUSH k v", "LPOP k", "LTRIM k 1 -1", "ZINCRBY k 1 m", "ZADD k INCR 1 m", "ZPOPMIN k"]
)
def test_writes_that_are_not_idempotent_carry_a_request_id(command: str) -> None:
    assert safety_of(tuple(command.split())).name == "ONCE"


@pytest.mark.parametrize("kind", ["blocking", "trio"])
def test_the_url_selects_a_database(kind: str, host: Serving) -> None:
    url = f"redis://127.0.0.1:{host.port}"
    with ExitStack() as stack:
        twins = [Twin(kind, stack, url + tail) for tail in ("", "/1", "?db=15")]
        twins.append(Twin(kind, stack, url + "/1", database=2))
        for number, twin in enumerate(twins):
            twin.do(lambda c: c.delete(b"db/n"))
            assert twin.do(lambda c, n=number: c.counter(b"db/n").increment(n + 1)) == number + 1
        for number, twin in enumerate(twins):
            assert twin.do(lambda c: c.session().get(b"db/n")) == b"%d" % (number + 1)
            assert list(twin.do(lambda c: c.keys(b"db/"))) == [b"db/n"]
    with pickle.loads(pickle.dumps(everwrite.Client(url + "/15"))) as copy:
        assert copy.get(b"db/n") == b"3"


@pytest.mark.trio
async def test_each_mode_has_its_own_return_types(host: Serving) -> None:
    address = f"127.0.0.1:{host.port}"
    with everwrite.Client(address) as client:
        assert assert_type(client.sorted_set(b"none").score(b"m"), float | None) is None
        assert assert_type(client.counter(b"none").value(), int) == 0
        assert isinstance(assert_type(client.pipeline().flag(b"none").enabled(), Later[bool]), Later)
    async with everwrite.AsyncClient(address) as awaited:
        assert inspect.iscoroutinefunction(awaited.sorted_set(b"none").size)
        assert assert_type(await awaited.session().sorted_set(b"none").size(), int) == 0
        assert assert_type(await awaited.reconcile(b"none", lambda values: b""), bytes | None) is None
