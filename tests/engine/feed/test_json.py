"""The events of JSON documents. test_mirror.py applies them under concurrent edits."""

from __future__ import annotations

from tests.support.stores import exchange, open_store


def test_an_edit_reports_its_member_or_its_outermost_array() -> None:
    db = open_store(1)
    feed, document = db.watch(), db.json(b"k")

    def events() -> list[object]:
        return [(each.op, each.value or each.elements) for each in feed.poll(0) if each.type == "json"]

    document.set("$", {"a/~": {"n": 1}, "list": [{"n": 1}], "large": "x" * 100})
    assert events() == [("set", b'{"a/~":{"n":1},"list":[{"n":1}],"large":"%s"}' % (b"x" * 100))]
    document.increment("$..n")
    assert events() == [("update", {b"/list": b'[{"n":2}]'}), ("update", {b"/a~1~0/n": b"2"})]
    document.set("$.large", {"deep": [None]})
    assert events() == [("update", {b"/large": b'{"deep":[null]}'})]
    document.set("$.large", {})
    assert events() == [("update", {b"/large": b"{}"})]
    document.delete("$['list','large']")
    assert events() == [("update", {b"/list": None, b"/large": None})]
    document.delete("$")
    assert events() == [("delete", None)]


def test_an_edit_that_brings_back_a_removed_object_restates_it() -> None:
    one, two = open_store(1), open_store(2)
    one.json(b"k").set("$", {"kept": 0, "a": {"b": {"old": 1}}})
    exchange(one, two)
    one.json(b"k").delete("$.a")
    two.json(b"k").set("$.a.b.new", 2)
    feed = one.watch()
    exchange(one, two)
    assert [each.elements for each in feed.poll(0)] == [{b"/a": b'{"b":{"new":2}}'}]


def test_a_document_counts_until_it_is_removed() -> None:
    db = open_store(1, now_ms=1000)
    feed = db.watch()
    db.json(b"k").set("$", [1])
    db.expire(b"k", 1)
    db.set_time(5000)
    assert [(each.op, each.value, each.expires_at_ms) for each in feed.poll(0)] == [
        ("set", b"[1]", 2000),
        ("ttl", None, 2000),
    ]
