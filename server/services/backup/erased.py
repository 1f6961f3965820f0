"""Keeps a restore from bringing erased keys back."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from everwrite.server.commands.handlers.internal.erasures import Erasure, Order, Stage, orders_in

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.services.backup.image import Image
    from everwrite.server.services.backup.nodes import Nodes
    from everwrite.server.services.backup.repository import Repository

__all__ = ["concerns", "erased_keys", "erasures_of", "record_erasures", "recorded_erasures", "repository_erasures"]


class _Record(msgspec.Struct, frozen=True):
    """An erasure in a repository, with the stores of its cluster."""

    order: Order
    stores: list[int]


def erasures_of(nodes: Nodes) -> list[Order]:
    """The erasures of a running cluster. Raises an `EverwriteError`."""
    return msgspec.json.decode(nodes.fetch("GET", "/v1/erasures", None), type=list[Order])


def record_erasures(nodes: Nodes, repository: Repository) -> None:
    """Copy a cluster's new erasures to a repository, so that they outlive the cluster. Raises an `EverwriteError`."""
    layout = nodes.layout()
    orders = erasures_of(nodes)
    recorded = repository.destination.sizes("erasures") if orders else {}
    for order in orders:
        if (name := f"erasures/{order.id}") not in recorded:
            repository.write_record(name, _Record(order, layout.stores))


def recorded_erasures(repository: Repository, image: Image) -> set[Order]:
    """The erasures that an image or its repository knows of. Raises an `EverwriteError`."""
    found = {order for store in image.stores for order in orders_in(store) if not order.dry_run}
    return found | repository_erasures(repository, image.at_ms, {each.store_id for each in image.backup.sources})


def concerns(order: Order, cluster_stores: Iterable[int], at_ms: int, stores: set[int]) -> bool:
    """Whether an erasure of the cluster with `cluster_stores` applies to the state of some `stores` at a time."""
    # A later cluster has no marks of the erasure, and may use the names again.
    return at_ms <= order.at_ms or not stores.isdisjoint(cluster_stores)


def repository_erasures(repository: Repository, at_ms: int, stores: set[int]) -> set[Order]:
    """Those of a repository's erasures that concern the state of some stores at a time. Raises `EverwriteError`."""
    found = set()
    for name in repository.destination.sizes("erasures"):
        record = None if "/." in name else repository.read_record(name, _Record)
        if record and concerns(record.order, record.stores, at_ms, stores):
            found.add(record.order)
    return found


def erased_keys(
    orders: Iterable[Order], stores: Sequence[Database], keys: Iterable[tuple[Database, bytes, str]]
) -> set[bytes]:
    """Those of the `Image.keys` of an image's `stores` that hold data from before their erasure."""
    tests = [
        (order.id, order.matcher())
        for order in orders
        if not all(Erasure(store, order.id).marks(Stage.PURGED) for store in stores)
    ]
    return {
        key
        for store, key, _ in (keys if tests else ())
        if any(matches(key) and Erasure(store, name).deletes(key) for name, matches in tests)
    }
