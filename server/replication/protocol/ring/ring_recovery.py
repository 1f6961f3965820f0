"""Detects a data directory whose `ring` file is missing, as after restoring a backup of 0.1.0, and rebuilds the file.

The store does not hold the ring, but its system entries say which epoch each node of the region used last and, in a
sharded region, which partitions it held. That is enough to check a ring that is proposed.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.stability import report_name
from everwrite.errors import ConfigError, translating
from everwrite.server.common.placement.file import RingFile, decode_rings, encode_rings
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring, partitions_in
from everwrite.server.common.placement.spares import first_rings
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.system_entries import FilledEntry, ReportEntry

__all__ = ["RingTraces", "recover_ring", "ring_traces"]

# A rebuilt ring must outrank the lost one, which other regions remember, and any that followed it after the backup.
EPOCH_STEP: Final = 100_000


@dataclass(frozen=True)
class RingTraces:
    """What a store shows of a region's last ring.

    `epoch` is 0 if nothing is known. `nodes` are those known to have used that epoch, each with the bitmap of its
    partitions, or None if it did not record them.
    """

    epoch: int
    nodes: Mapping[str, bytes | None]

    def contradictions(self, ring: Ring) -> list[str]:
        """The ways in which `ring` differs from the last ring; empty if none is known."""
        found = []
        for name, held in sorted(self.nodes.items()):
            if name not in ring.nodes:
                found.append(f"{name} was a member")
            elif held is not None and 8 * len(held) != ring.partitions:
                return [f"the ring had {8 * len(held)} partitions"]
            elif held is not None and partitions_in(held) != ring.holdings(name):
                found.append(f"{name} held other partitions")
        return found

    def layout_of(self, ring: Ring) -> Ring:
        """The layout of a first ring that fits the last ring; `ring` itself if none does."""
        return next((each for each in first_rings(ring) if not self.contradictions(each)), ring)

    def confirm(self, ring: Ring) -> bool:
        """Whether `ring` places all data as the last ring did."""
        return not self.contradictions(ring) and set(ring.data_nodes()) <= self.nodes.keys()


def ring_traces(store: Database, region: str, store_ids: Collection[int] | None = None) -> RingTraces:
    """Read the traces of the ring of `region` that its stores have left, or only those in `store_ids`."""
    found = [
        (epoch, node, held)
        for origin, (where, node) in origin_names(store).items()
        if where == region and (store_ids is None or origin >> 16 in store_ids)
        for epoch, held in _entries(store, origin >> 16, region)
    ]
    latest = max((epoch for epoch, _, _ in found), default=0)
    nodes: dict[str, bytes | None] = {}
    for epoch, node, held in found:
        if epoch == latest:
            nodes[node] = held or nodes.get(node)
    # A node without partitions may have been outside the ring: about to join, or removed.
    return RingTraces(latest, {node: held for node, held in nodes.items() if held is None or any(held)})


def _entries(store: Database, store_id: int, region: str) -> Iterator[tuple[int, bytes | None]]:
    # An entry may be absent, cleared, or of a later release.
    with suppress(msgspec.DecodeError):
        filled = msgspec.msgpack.decode(store.system_get(b"filled/%012x" % store_id) or b"", type=FilledEntry)
        yield filled.epoch, filled.held
    with suppress(msgspec.DecodeError):
        report = msgspec.msgpack.decode(store.system_get(report_name(store_id)) or b"", type=ReportEntry)
        if region in report.rings:
            yield report.rings[region], None


def recover_ring(
    store: Database,
    directory: Path,
    region: str,
    nodes: Iterable[RingNode],
    *,
    partitions: int,
    replication_factor: int,
    force: bool = False,
    dry_run: bool = False,
) -> Ring:
    """Write a ring of `nodes` to the data directory of a stopped node, whose store is `store`, and return it.

    Raises `ConfigError` if the nodes form no ring and, unless `force` is set, if the directory has a ring of `region`
    or the store contradicts the new one. With `dry_run`, the ring is not written.
    """
    with translating(ValueError, ConfigError, "the members form no ring: "):
        ring = initial_ring(region, nodes, partitions, replication_factor)
    file = RingFile(directory, "ring")
    saved = file.load()
    rings = {each.region: each for each in decode_rings(saved)} if saved is not None else {}
    traces = ring_traces(store, region)
    ring = traces.layout_of(ring)
    if not force:
        if region in rings:
            raise ConfigError(f"{directory} has ring {rings[region].epoch} of region {region}; --force replaces it")
        if not traces.epoch:
            raise ConfigError(f"{directory} shows no earlier ring of region {region}: check --region, or add --force")
        if wrong := traces.contradictions(ring):
            raise ConfigError(
                f"this is not ring {traces.epoch} of region {region}: {'; '.join(wrong)}. Check the members with their "
                "weight, rack and slot, --partitions and --replication-factor; nothing was written"
            )
    last = max(traces.epoch, rings[region].epoch if region in rings else 0)
    rings[region] = replace(ring, epoch=(last // EPOCH_STEP + 1) * EPOCH_STEP)
    if not dry_run:
        file.save(encode_rings(rings.values()))
    return rings[region]
