"""Reports the keys that an expulsion has left without a region that serves or writes them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from everwrite.bindings import access
from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.errors import StorageError
from everwrite.server.common.placement.residency import Rule
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules, Range

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.planning.planner import Planner

__all__ = ["StrandedKeys"]


class StrandedKeys:
    """Judges the keys of one `store` by the effective rules of `planner`."""

    def __init__(self, store: Database, planner: Planner) -> None:
        self._store, self._planner = store, planner
        # The ranges that no region serves, and the state that they were derived from.
        self._unserved: tuple[ClusterState | None, list[Range]] = None, []

    def problems(self) -> list[str]:
        """One line for each such instance, home and drain, with its remedy."""
        with suppress(StorageError):  # a failed store must still report
            if (state := self._planner.state()).expelled:
                return sorted({*self._of_instances(state), *_of_writers(state)})
        return []

    def _of_instances(self, state: ClusterState) -> Iterator[str]:
        if self._unserved[0] != state:
            ranges = EffectiveRules(state).ranges()
            self._unserved = state, [each for each in ranges if each.instance in state.expelled and not each.alias]
        for each in self._unserved[1]:
            if any(key.startswith(each.stored_prefix) for key, _ in access.keys(self._store, each.stored_prefix, 1)):
                yield (
                    f"no region serves the keys of the expelled region {each.instance} in database {each.database}: "
                    f"run `everwrite database take-over {each.database} {each.instance} --as NUMBER`, use or delete "
                    "them, and hand the database back"
                )


def _of_writers(state: ClusterState) -> Iterator[str]:
    for prefix, home in (state.homes or {}).items():
        if home.region in state.expelled:
            name = Rule(database_number(database_of(prefix)), client_key(prefix)).name
            yield f"no region writes {name}, because its home {home.region} was expelled: run `everwrite home move`"
    for region, to in state.drained.items():
        if to in state.expelled and region in state.regions:
            yield f"{region} is drained to the expelled region {to}: run `everwrite region restore {region}`"
