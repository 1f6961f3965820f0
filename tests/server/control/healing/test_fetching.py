"""What a repair reports. Logs outlast an erasure, and the status reaches every region."""

import itertools
from random import Random
from types import SimpleNamespace

import pytest
import trio

from everwrite.errors import ProtocolError, TooLargeError
from everwrite.integrity.table_repair import ALL_LEAVES, TableRepair, leaf_bitmap
from everwrite.server.control.healing import fetching
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.wire.messages import Refetch, Refetched
from tests.engine.integrity.test_table_repair import NOW_MS, flip_at, open_store
from tests.simulation.harness.storage_faults import table_paths
from tests.support.native import MemoryFiles


@pytest.mark.parametrize("error", [TooLargeError, ProtocolError])
def test_a_stalled_repair_names_the_table_and_no_key(error, caplog, monkeypatch):
    files, problems = MemoryFiles(), []

    def refuse(*_):
        raise error("the state of key 'secret 50'")

    async def ask_peer(_config, _peer, exchange):
        next(exchange)
        try:
            return fetching._step(exchange, Refetched(False, b"batch", leaf_bitmap(ALL_LEAVES), db.applied_dict()))
        except error as raised:
            return str(raised)

    async def stalled(problem, _seconds):
        problems.append(problem)
        return False

    monkeypatch.setattr(TableRepair, "add_states", refuse)
    monkeypatch.setattr(fetching, "ask_peer", ask_peer)
    with open_store(files, 1) as db:
        db.put_many((b"secret %02d" % number, Random(number).randbytes(200)) for number in range(100))
        db.compact_all()
        [table] = table_paths(files)
        flip_at(files, table, db[b"secret 50"])
        repair = fetching.RepairRun(
            SimpleNamespace(region="eu"), lambda: TableRepair(files, "/data", db, now_ms=NOW_MS),
            lambda: [PeerAddress("eu", "eu-1", "")], stalled,
        )  # fmt: skip
        assert trio.run(repair.run) is None
    for text in *problems, caplog.text:
        assert table in text
        assert "no good copy of 1 range of keys (eu-1: " in text
        assert "secret" not in text


@pytest.mark.parametrize(("refusals", "result"), [(fetching.REDIALS, "done"), (99, "it is unreachable")])
def test_an_exchange_outlasts_a_short_outage(monkeypatch, refusals, result):
    dials, answers = itertools.count(), iter([None, ConnectionResetError(), None])

    async def connect(_config, _peer):
        if 0 < next(dials) <= refusals:
            raise ConnectionRefusedError
        return SimpleNamespace(write=len, close=list)

    async def answer(_tls, _decoder):
        if error := next(answers):
            raise error

    def exchange():
        yield Refetch(b"", b"z", b"", b"")
        yield Refetch(b"", b"z", b"", b"", answered=1)
        return "done"

    monkeypatch.setattr(fetching, "dial", connect)
    monkeypatch.setattr(fetching, "_answer", answer)
    monkeypatch.setattr(fetching, "REDIAL_SECONDS", 0)
    assert trio.run(fetching.ask_peer, None, None, exchange()) == result
