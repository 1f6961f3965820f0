"""Nodes whose folder was set back in its place, as by a snapshot of their machine: in virtual time."""

from __future__ import annotations

import pytest

from everwrite.errors import StaleStoreError
from tests.support.bootstrap import FillingNetwork


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("stopped", [True, False])
def test_a_folder_that_was_set_back_ends_its_node_though_it_has_written_since(stopped: bool) -> None:
    """Whether the snapshot is of a node that was stopped, or of one that ran and was started again since."""
    network = FillingNetwork(3, 3)
    node = network.nodes["us-a"]
    node.set(b"before", b"1")
    network.run(2.0)
    if stopped:
        node.halt()
        node.store.close()
    snapshot = node.files.copy()
    if stopped:
        node.store = node.open_store()
        node.boot()
    else:
        node.restart(crash=True)
    network.run(5.0)
    node.set(b"lost", b"1")
    network.run(2.0)
    node.halt()
    node.store.close()

    node.files = snapshot
    node.store = node.open_store()
    node.boot()
    node.set(b"since", b"1")
    network.run(5.0)
    assert isinstance(node.failure, StaleStoreError)
    assert "the data directory is an older copy of itself" in str(node.failure)
    others = [each for each in network.alive() if each is not node]
    assert all(each.failure is None and each.keys() == {b"before": b"1", b"lost": b"1"} for each in others)
    # What it has written by now hides that; it doesn't forget.
    node.failure = None
    node.restart(crash=False)
    network.run(5.0)
    assert isinstance(node.failure, StaleStoreError)
    assert all(b"since" not in each.store for each in others)


@pytest.mark.slow
def test_a_node_that_is_started_again_goes_on() -> None:
    network = FillingNetwork(3, 3)
    for crash in (True, False, True, False):
        for number, node in enumerate(network.alive()):
            node.set(b"%d" % number, b"1")
            node.restart(crash=crash)
            node.set(b"%d" % number, b"2")
        network.run(3.0)
        assert [node.failure for node in network.alive()] == [None] * 3
