"""The ways in which one store's updates reach another."""

import pytest

from everwrite.replica.repair.exchange import join_in_steps
from tests.engine.replica.ttl.test_lifetime_records import resync
from tests.support.small_parts import use_small_parts
from tests.support.stores import open_store, send_changes


def resync_in_steps(sender, receiver):
    join_in_steps(receiver)
    for batch in sender.resync_batches(receiver.applied):
        while (joining := receiver.apply_batch(batch)) is not None:
            joining.step()


def relayed(first, second):
    def deliver(sender, receiver):
        with open_store(9, now_ms=sender.wall_ms()) as relay:
            first(sender, relay)
            second(relay, receiver)

    return deliver


WAYS = {
    "log": send_changes,
    "resync": resync,
    "resync in steps": resync_in_steps,
    "log, then resync": relayed(send_changes, resync),
    "two resyncs": relayed(resync_in_steps, resync),
}


@pytest.fixture(params=WAYS)
def deliver(request, monkeypatch):
    if request.param in ("resync in steps", "two resyncs"):
        use_small_parts(monkeypatch, 500)
    return WAYS[request.param]
