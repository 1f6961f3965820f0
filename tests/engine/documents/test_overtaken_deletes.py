"""An ordered edit of a document that was written after a delete, and has reached the home before it."""

from tests.engine.keys.test_yielding import KEY, open_region, ordered, settle
from tests.support.stores import stream_changes


def test_the_delete_does_not_defeat_the_edit():
    with open_region(1) as home, open_region(2) as west, open_region(3) as south:
        three = [home, west, south]
        west.json(KEY).set("$", {"old": 0})
        settle(three)
        west.delete(KEY)
        stream_changes(west, south)
        south.json(KEY).set("$", {"a": 1})
        stream_changes(south, home)
        with ordered(home):
            home.json(KEY).set("$.a", 2)
        settle(three)
        assert [store.json(KEY).get() for store in three] == [{"a": 2}] * 3
