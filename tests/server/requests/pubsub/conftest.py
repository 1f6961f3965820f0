"""Fixtures of the pub/sub tests."""

from __future__ import annotations

import pytest

from tests.support.differential import Both, decode


@pytest.fixture(autouse=True)
def no_embedded_reaper(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a real node, the store's own thread must not remove expired keys before they are announced."""
    monkeypatch.setattr("everwrite.api.expiry._is_node", lambda _store: True)


@pytest.fixture
def both(both: Both) -> Both:
    """As in the parent directory, once both servers have noticed that earlier subscribers are gone."""

    def quiet() -> bool:
        theirs = decode(both.theirs.ask("INFO", "clients"))
        ours = both.host.pubsub
        return (
            b"pubsub_clients:0" in theirs and b"tracking_clients:0" in theirs and not (ours.channels or ours.tracking)
        )

    both.redis.eventually(quiet)
    return both
