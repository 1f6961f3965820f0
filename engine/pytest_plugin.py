"""The `everwrite_lab` fixture. Enable it in conftest.py with `pytest_plugins = ["everwrite.pytest_plugin"]`."""

from collections.abc import Iterator

import pytest

from everwrite.testing import Lab

__all__ = ["everwrite_lab"]


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line("markers", "everwrite_lab(**options): the arguments of this test's everwrite.testing.Lab")


@pytest.fixture
def everwrite_lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """An empty, running `everwrite.testing.Lab`, with the arguments of the closest `everwrite_lab` marker."""
    marker = request.node.get_closest_marker("everwrite_lab") or pytest.mark.everwrite_lab.mark
    with Lab(*marker.args, **{"data": tmp_path_factory.mktemp("everwrite-lab"), **marker.kwargs}) as lab:
        print(f"the nodes' logs are in {lab.data}")  # pytest shows it if the test fails
        yield lab
