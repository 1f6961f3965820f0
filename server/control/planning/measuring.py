"""Collects the sizes that a plan needs from the regions that store the keys."""

import math
from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import database_number, database_of
from everwrite.server.common.planning.sizes import Size, Sizes
from everwrite.server.requests.homes.regional_databases import RegionalDatabases

if TYPE_CHECKING:
    from everwrite.server.common.planning.plans import Draft

__all__ = ["measure"]


async def measure(databases: RegionalDatabases, own: str, draft: Draft, shown: bool) -> Sizes:
    """The sizes that a draft wants, of the regions in which every partition is counted. `own` is this node's region."""
    if not (wanted := draft.wanted(own, shown=shown)):
        return {}
    regions, numbers = {region for region, _ in wanted}, {database_number(database_of(prefix)) for _, prefix in wanted}
    answers, sizes = await databases.census(regions, numbers, draft.prefixes), {}
    for region in regions:
        nodes = [each for each in answers if each.region == region and each.filled]
        if not nodes or len(set[int]().union(*(each.filled for each in nodes))) < nodes[0].partitions:
            continue
        replicas = sum(len(each.filled) for each in nodes) / nodes[0].partitions
        for prefix in (prefix for at, prefix in wanted if at == region):
            counted = [each.sizes[prefix] for each in nodes if prefix in each.sizes]
            sizes[region, prefix] = Size(*(math.ceil(sum(each) / replicas) for each in zip(*counted, strict=True)))
    return sizes
