import pytest

from tests.cluster.processes import running_lab


@pytest.fixture(scope="package")
def shared_lab(tmp_path_factory):
    """Three regions without added delay, started once for this package."""
    with running_lab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab
