"""The clients' JSON documents have the results and errors of the embedded store's."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack
from functools import reduce
from typing import Any

import pytest

import everwrite
from everwrite.client.commands import safety_of
from everwrite.errors import JsonError, OverflowError, TooLargeError, WrongTypeError
from everwrite.types.json.generated_client import Document
from tests.client.test_client import Twin
from tests.support.serving import Serving, served
from tests.support.stores import open_store

VALUE = {"n": 1, "s": "\u00e4", "on": False, "a": [1, None], "o": {"n": 2.5, "a": "text"}}
DEEP = reduce(lambda inner, _: [inner], range(200), list[Any]())
# A method, its arguments, and its result or error.
STEPS: list[tuple[Any, ...]] = [
    ("get", "$", "default", "default"), ("find", "$", []), ("types", []), ("delete", "$", 0), ("keys", JsonError),
    ("length", JsonError), ("increment", "n", JsonError), ("set", "$.a", 1, JsonError), ("set", "$", VALUE, True),
    ("get", VALUE), ("get", ".", VALUE), ("get", "o.n", 2.5), ("get", "['a'][1]", "default", None), ("get", "x", None),
    ("find", "$..n", [1, 2.5]), ("types", "$.o.*", ["number", "string"]), ("keys", "$..o", [["n", "a"]]),
    ("keys", "a", [None]), ("length", "$..a", [2, None]), ("index", "a", None, [1]), ("index", "a", True, [-1]),
    ("increment", "$..n", [2, 3.5]), ("increment", "s", 1, [None]), ("multiply", "n", 1.5, [3.0]),
    ("toggle", "on", [True]), ("toggle", "n", [None]), ("append_text", "s", "b", [3]),
    ("append", "$..a", {"k": []}, 0, [4, None]), ("append", "a", [4]), ("insert", "a", -1, "x", [5]),
    ("pop", "a", [0]), ("pop", "$..a", 1, [None]), ("pop", "n", []), ("trim", "a", 1, 10**30, [2]),
    ("set", "$.x.y", 1, False), ("merge", "$", {"o": {"a": None}, "new": 1}, True), ("delete", "$..n", 2),
    ("get", "$[", JsonError), ("get", b"$", TypeError), ("set", "$.v", math.nan, JsonError),
    ("set", "$.v", b"", TypeError), ("set", "$.v", "\ud800", JsonError), ("set", "$.v", DEEP, TooLargeError),
    ("set", "$.a[7]", 1, JsonError), ("set", "$..v", 1, JsonError), ("insert", "a", 9, 1, JsonError),
    ("increment", "new", "1", JsonError), ("increment", "new", 2**63 - 1, OverflowError),
    ("append_text", "s", 1, JsonError),
    ("get", {"s": "\u00e4b", "on": True, "a": [{"k": []}, "x"], "o": {}, "new": 1}), ("clear", None), ("get", None),
    ("set", "$", {"a": 1, "b": [2]}, True), ("merge", "a", None, True), ("merge", "b[0]", None, True),
    ("merge", "c", None, True), ("get", {"a": None, "b": [None], "c": None}),
    ("delete", "['a','c']", 2), ("get", {"b": [None]}), ("delete", "b", 1), ("types", []),
    ("set", "$", [1], True), ("delete", "[0]", 1), ("types", []),
]  # fmt: skip


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serving]:
    with served(tmp_path_factory.mktemp("store")) as host:
        yield host


@pytest.mark.parametrize("mode", ["embedded", "blocking", "asyncio", "trio", "pipeline"])
def test_every_method(host: Serving, mode: str) -> None:
    def call(name: str, *args: Any, **options: Any) -> Any:
        if mode == "embedded":
            return getattr(db.json(b"k"), name)(*args, **options)
        target = twin.client.pipeline() if mode == "pipeline" else twin.client
        result = twin.do(lambda _: getattr(target.json(b"k"), name)(*args, **options))
        return target.run()[0] if mode == "pipeline" else result

    with ExitStack() as stack:
        db = stack.enter_context(open_store(1)) if mode == "embedded" else host.store
        twin = Twin(mode if mode in ("asyncio", "trio") else "blocking", stack, f"127.0.0.1:{host.port}")
        db.delete(b"k")
        for name, *args, expected in STEPS:
            if isinstance(expected, type):
                with pytest.raises(expected):
                    call(name, *args)
            else:
                assert repr(call(name, *args)) == repr(expected), (name, args)
        conditions = ("present", "absent", "absent", "present")
        assert [call("set", "$", 1, condition=each) for each in conditions] == [False, True, False, True]
        with pytest.raises(ValueError, match="condition"):
            call("set", "$", 1, condition="new")
        db[b"k"] = b"string"
        with pytest.raises(WrongTypeError):
            call("get")


def test_both_views_have_the_same_methods() -> None:
    embedded, remote = ({name for name in dir(each) if name[0] != "_"} for each in (everwrite.Document, Document))
    assert embedded - {"WRITES"} == remote == {name for name, *_ in STEPS}


@pytest.mark.parametrize("command", ["JSON.SET k $ 1", "JSON.DEL k $[0]", "JSON.NUMINCRBY k $ 1", "JSON.ARRPOP k"])
def test_writes_carry_a_request_id(command: str) -> None:
    assert safety_of(tuple(command.split())).name == "ONCE"
