import pytest

from tests.cluster.processes import running_lab
from tests.support import eventually


@pytest.fixture(scope="package")
def shared_lab(tmp_path_factory):
    """Three regions without added delay, started once for this package."""
    with running_lab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab


@pytest.fixture
def connected_lab(lab):
    """The lab once all regions have reconnected: after an earlier test's partition they back off for seconds."""
    clients = lab.clients()
    eventually(
        lambda: all(client.set("connected", "") and client.wait(2, 1000) == 2 for client in clients),
        what="all regions are connected",
    )
    return lab
