"""Keeps a restore from writing keys where residency rules forbid them."""

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import client_key, database_prefix
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.errors import BackupError
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.settings.scope_settings import key_map_of

if TYPE_CHECKING:
    from everwrite.server.services.backup.image import Image
    from everwrite.server.services.backup.key_writer import Scope
    from everwrite.server.services.backup.messages import Layout
    from everwrite.server.services.backup.nodes import Nodes

__all__ = ["RestoreResidency"]


class RestoreResidency:
    """The residency rules of the cluster of `nodes`, applied to a restore through the region of `target`."""

    def __init__(self, nodes: Nodes, target: Layout) -> None:
        settings, self._nodes, self._target = nodes.settings(), nodes, target
        self._rules, self._key_map = rules_in(settings), key_map_of(settings, target.region)
        self._barred = excluded(self._rules, target.region)  # the keys that the target region may not store

    def served(self, scope: Scope) -> Scope:
        """`scope` without the databases that the target region may not store."""
        ids = self._key_map.ids
        return replace(
            scope, databases=tuple(n for n in scope.databases if database_prefix(ids[n]) not in self._barred)
        )

    def unflushed(self, image: Image, scope: Scope) -> KeyFilter:
        """The keys that none of the flushes being undone can have deleted.

        Residency kept them out of every region that ran a flush, under both the backup's rules and the current ones.
        """
        found = NO_KEYS
        for number, regions in scope.flushed_in.items():
            if regions and "" not in regions:
                keys = KeyFilter((), (), lambda each, *_, number=number: each == number)  # the whole database
                for region in regions:
                    keys &= excluded(image.rules, region) & excluded(self._rules, region)
                found |= keys
        return found

    def check(self, image: Image, scope: Scope, spared: KeyFilter, *, keeps_rules: bool) -> None:
        """Raise `BackupError` if a key of the backup would reach a region that may not store it.

        The keys in `spared` are not restored, and so not checked. With `keeps_rules`, the backup's own rules apply too.
        """
        # A restore into another region renames regional keys, so the old and new rules cannot be compared as sets.
        renames_keys = scope.region != self._target.region
        restricted = NO_KEYS  # the keys that the current rules keep out of any region
        relaxed = []  # for each region that may gain keys: those that the backup's rules and the current ones keep out
        for region in self._target.regions:
            then, now = excluded(image.rules, region), excluded(self._rules, region)
            restricted |= now
            if keeps_rules and (then if renames_keys else then - now):
                relaxed.append((then, now))
        # Until the current rules are in force, a restricted key would still replicate to every region.
        status = json.loads(self._nodes.fetch("GET", "/v1/cluster", None))["residency"] if self._rules else None
        pending = restricted if status and not status["hold"] else NO_KEYS
        if not (self._barred or relaxed or pending):
            return
        for number in scope.databases:
            selected = self._key_map.ids[number]
            for _, key, _ in image.keys_of(number, scope.region, scope.prefix):
                if key in spared:
                    continue
                stored = self._key_map.stored(selected, client_key(key))
                if stored in pending:
                    raise BackupError(
                        "the residency rules of some keys do not hold yet, so nothing was restored: see `everwrite "
                        "status`, or choose other keys with --database or --prefix"
                    )
                if any(key in then and stored not in now for then, now in relaxed):
                    remedy = "choose another region" if image.rules == self._rules else "set these rules"
                    raise BackupError(
                        f"the backup keeps {'; '.join(map(str, image.rules))}, and this cluster would store such keys "
                        f"elsewhere, so nothing was restored: {remedy}, or add --no-config to ignore the rules"
                    )
                if stored in self._barred:
                    raise BackupError(
                        f"{self._target.region} may not store some keys of database {number} in the backup, so nothing "
                        "was restored: restore in an allowed region, or choose other keys with --database or --prefix"
                    )
