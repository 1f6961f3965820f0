"""What nodes that have stopped hold on disk: of each partition its replicas the same, and nobody else anything."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from everwrite.api.database import open_database
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.placement.ring import PARTITIONS, Ring, RingNode, initial_ring
from tests.simulation.harness.engine_store import EngineStore

__all__ = ["REPLICAS", "check_stopped"]


REPLICAS = 3


def ring_of(folders: Mapping[str, Path], region: str) -> Ring:
    """The newest ring of a region that its nodes have kept; the first one, which follows from who they are, if none."""
    documents = [RingFile(folder, "ring").load() for folder in folders.values()]
    first = initial_ring(region, map(RingNode, folders), PARTITIONS, min(REPLICAS, len(folders)))
    rings = [ring for each in documents if each is not None for ring in decode_rings(each) if ring.region == region]
    return max(rings, key=lambda ring: ring.epoch, default=first)


def check_stopped(regions: Mapping[str, Mapping[str, Path]], *, by_key: bool = True) -> set[bytes]:
    """Compare all replicas of all partitions, by digests and, for the types of the reference model, `by_key`.

    `regions` says where the store of each node of each region is. Returns the keys compared, and raises AssertionError
    where replicas differ, or somebody holds what isn't its.
    """
    with ExitStack() as opened:
        replicas: dict[int, dict[str, EngineStore]] = {}
        bits = 0
        for region, folders in regions.items():
            ring = ring_of(folders, region)
            assert not ring.moving(), f"the ring of {region} is being changed"
            bits = ring.bits
            for name, folder in folders.items():
                store = EngineStore(opened.enter_context(open_database(folder)))
                held, partition_of = ring.holdings(name), store.database.placement.partition_of
                for partition in held:
                    replicas.setdefault(partition, {})[name] = store
                strange = [key for key, _ in store.database._keys(b"") if partition_of(key, bits) not in held]
                assert not strange, f"{name} holds {strange[:10]}, {len(strange)} keys that aren't its"
        for partition, stores in replicas.items():
            digests = {name: store.database.partition_digest(partition, bits) for name, store in stores.items()}
            assert len(set(digests.values())) == 1, (
                f"partition {partition} differs: {digests}; "
                f"stored keys: { {name: store.database.key_count() for name, store in stores.items()} }"
            )
        keys: set[bytes] = set()
        for partition, stores in replicas.items() if by_key else ():
            first, *others = stores.values()
            shown = {
                key: first.reading(key) for key, _ in first.database._keys(b"") if partition_of(key, bits) == partition
            }
            keys |= shown.keys()
            for other in others:
                assert {key: other.reading(key) for key in shown} == shown, f"partition {partition} differs: {stores}"
        return keys
