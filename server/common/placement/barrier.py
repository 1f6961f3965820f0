"""The barrier of long operations: a phase ends when every data node has recorded that it has finished it.

Each operation stores these records in its own format. A node that leaves its ring is no longer waited for.
"""

from collections.abc import Callable, Mapping

from everwrite.server.common.placement.ring import Ring

__all__ = ["awaited_nodes", "participants"]


def participants(rings: Mapping[str, Ring], *, leaving: bool = True) -> list[str]:
    """The data nodes of all regions as REGION/NODE, sorted; with those that are `leaving` their ring, or without."""
    return sorted(
        f"{region}/{node}"
        for region, ring in rings.items()
        for node in ring.data_nodes()
        if leaving or node not in ring.leaving()
    )


def awaited_nodes(rings: Mapping[str, Ring], has_finished: Callable[[str], bool], *, leaving: bool = True) -> list[str]:
    """The `participants` that keep the barrier closed."""
    return [node for node in participants(rings, leaving=leaving) if not has_finished(node)]
