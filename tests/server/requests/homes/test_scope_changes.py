"""The conversion of a prefix at one node, whose only peer is in the region `far`."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from everwrite.errors import WriteTimeout
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.regional_databases import RegionalDatabases
from everwrite.server.requests.rpc.rpc import Outcome
from tests.support.stores import open_store


@pytest.mark.parametrize("keeper", ["near", "far"])
def test_only_the_keeper_writes_a_prefix_during_its_conversion(keeper):
    async def ask(_node, kind, payload, seconds):
        return Outcome(await remote.servers[kind](payload, seconds))

    store, linked, remote = open_store(1), ["far/0"], SimpleNamespace(servers={}, ask=ask)
    table, after = HomeTable(store, "near", {}), {"buckets.q:.scope": "regional", "buckets.q:.keeper": keeper}
    homes = Mock(table=table, refresh=table.refresh)

    async def main():
        databases = RegionalDatabases(
            store, Mock(), remote, homes, Mock(), Arrivals(store), place=("near", "0"),
            regions=lambda: {"far": linked}, neighbours=list, version=int, stores=True, covers=bool,
            has_late_writes=bool, partitions=tuple,
        )  # fmt: skip
        await databases.check({}, after)
        assert (table.home_of(b"q:1") is None, table.home_of(b"login")) == (keeper == "near", None)
        linked.clear()
        if keeper == "near":
            with pytest.raises(WriteTimeout, match="was changed, but far has not confirmed it"):
                await databases.confirm({}, after)
        else:
            await databases.confirm({}, after)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
