"""Connects the limits on live data with CONFIG and INFO."""

from functools import partial
from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.common.settings.memory_settings import EVICTION_POLICIES, NO_EVICTION, limit_path, normalize_limit
from everwrite.server.services.admin.info import human_bytes
from everwrite.server.services.admin.parameters import ChangeSettings, ClusterParameter, parse_number

if TYPE_CHECKING:
    from everwrite.server.control.eviction.service import Eviction
    from everwrite.server.services.admin.control import Control

__all__ = ["add_eviction"]


def add_eviction(control: Control, eviction: Eviction, change: ChangeSettings) -> None:
    """Register the parameters, which `change` sets, and the fields of INFO."""
    evicted_before = 0

    def reset() -> None:
        nonlocal evicted_before
        evicted_before = eviction.evictor.evicted_keys

    def current(database: int | None, field: int) -> str:
        limit = eviction.shared if database is None else eviction.own.get(database)
        return "" if limit is None else str(limit[field])

    for database in (None, *range(DATABASES)):
        for field, (name, parse) in enumerate((("maxmemory", _parse_size), ("maxmemory-policy", _parse_policy))):
            path = limit_path(database, name)
            parameter = ClusterParameter(
                path, partial(current, database, field), partial(parse, own=database is not None), change
            )
            control.parameters.cluster[name if database is None else path] = parameter
    control.statistics_resets.append(reset)
    control.info_fields["stats"].append(lambda: {"evicted_keys": eviction.evictor.evicted_keys - evicted_before})
    control.info_fields["memory"].append(partial(_memory_fields, eviction))


def _parse_size(text: str, *, own: bool) -> str | None:
    """0 exempts a database from the cluster's limit, and an empty value puts it back under it."""
    if own and not text:
        return None
    size = parse_number(text, memory=True)
    return normalize_limit(size) if size or own else None


def _parse_policy(text: str, *, own: bool) -> str | None:
    policy = NO_EVICTION if own and not text else text.lower()
    if policy not in EVICTION_POLICIES:
        raise ValueError(f"argument(s) must be one of the following: {', '.join(EVICTION_POLICIES)}")
    return None if policy == NO_EVICTION else policy


def _memory_fields(eviction: Eviction) -> dict[str, object]:
    pools, shared = eviction.evictor.pools(), eviction.shared
    fields: dict[str, object] = {
        "maxmemory": shared.size,
        "maxmemory_human": human_bytes(shared.size),
        "maxmemory_policy": shared.policy,
    }
    if shared.size:
        # Tools compare it with maxmemory.
        used = pools[None][0]
        fields |= {"used_memory": used, "used_memory_human": human_bytes(used)}
    if pools:
        fields["used_memory_dataset"] = sum(used for used, _, _ in pools.values())
        fields["maxmemory_counting"] = int(eviction.evictor.counting)
    for number, limit in eviction.applied.items():
        used, evicted, _ = pools.get(number, (0, 0, 0))
        fields[f"maxmemory_db{number}"] = (
            f"used={used},maxmemory={limit.size},policy={limit.policy},evicted_keys={evicted}"
        )
    return fields
