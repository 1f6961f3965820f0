"""Counts in messages."""

import pytest

from everwrite.util.quantities import plural


@pytest.mark.parametrize(("count", "text"), [(0, "0 keys"), (1, "1 key"), (2, "2 keys"), (1001, "1001 keys")])
def test_only_one_is_singular(count: int, text: str) -> None:
    assert plural(count, "key") == text


def test_an_irregular_plural_replaces_the_noun() -> None:
    assert [plural(count, "library", "libraries") for count in range(3)] == ["0 libraries", "1 library", "2 libraries"]
