"""How a node divides its file descriptors."""

from __future__ import annotations

import re
import resource
from pathlib import Path

import pytest

from everwrite.server.common.process.descriptors import (
    STORAGE_RESERVE,
    TABLE_DESCRIPTORS,
    client_budget,
    grow_descriptor_table,
    raise_descriptor_limit,
)
from tests.support import ROOT


@pytest.mark.parametrize("limit", [64, 256, 1024, 4096, 65536])
@pytest.mark.parametrize("peers", [0, 100])
def test_clients_never_get_the_reserve(limit: int, peers: int) -> None:
    budget = client_budget(limit, peers=peers)
    assert 0 < budget.http_connections < budget.http_sockets
    assert budget.redis_clients > 0
    assert limit - budget.redis_clients - budget.http_sockets >= min(limit * 3 // 4, STORAGE_RESERVE + 4 * peers)


def test_the_manual_shows_the_budget(caplog: pytest.LogCaptureFixture) -> None:
    page = (ROOT / "docs" / "reference" / "settings.md").read_text(encoding="utf-8").partition("| Hard limit |")[2]
    rows = re.findall(r"^\| (\d+)(?: or more)? \| (\d+) \| (\d+) \|$", page.replace(",", ""), re.MULTILINE)
    assert len(rows) == 3
    for limit, redis, http in rows:
        budget = client_budget(int(limit), peers=2)
        assert (budget.redis_clients, budget.http_connections) == (int(redis), int(http))
    assert caplog.text.count("event=descriptor_limit") == 2


@pytest.mark.parametrize(
    ("soft", "hard", "raised"),
    [(1024, 4096, 4096), (1024, 1 << 30, 65536), (1024, resource.RLIM_INFINITY, 65536), (1 << 20, 1 << 20, 1 << 20)],
)
def test_the_soft_limit_is_raised(monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, raised: int) -> None:
    limits = [(soft, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _kind, pair: limits.append(pair))
    assert raise_descriptor_limit() == raised
    assert limits[-1] == (raised, hard)


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="only Linux shows the table's size")
def test_the_table_of_descriptors_is_grown_ahead() -> None:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    grow_descriptor_table(limit)
    [size] = re.findall(r"FDSize:\s+(\d+)", Path("/proc/self/status").read_text(encoding="ascii"))
    assert int(size) >= min(limit, TABLE_DESCRIPTORS)
