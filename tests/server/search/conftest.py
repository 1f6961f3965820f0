import pytest

from tests.support.search import Searcher
from tests.support.stores import open_store


@pytest.fixture
def searcher():
    with open_store(1, now_ms=1_800_000_000_000) as store:
        yield Searcher(store)
