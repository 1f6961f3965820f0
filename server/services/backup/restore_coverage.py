"""Compares a backup's coverage with a cluster's current rules, to limit what a restore writes and deletes."""

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import region_tag
from everwrite.crdt.key_filter import ALL_KEYS, NO_KEYS, KeyFilter
from everwrite.server.common.settings.coverage import Coverage, filter_of, name_gaps

if TYPE_CHECKING:
    from everwrite.server.common.settings.effective_rules import EffectiveRules, Range
    from everwrite.server.services.backup.key_writer import Scope

__all__ = ["RestoreCoverage"]


class RestoreCoverage:
    """Filters of a backup's stored keys. `in_place`: it is a backup of the cluster that has the rules `now`.

    Attributes:
        foreign: Keys that were global and now belong to another region. They are neither written nor deleted.
        unknown: Keys whose absence from the backup does not mean that they were deleted.
        gaps: The keys of the scope that the restore cannot bring back completely.
        warnings: The same, for the operator.
    """

    def __init__(self, coverage: Coverage, now: EffectiveRules, scope: Scope, *, in_place: bool) -> None:
        self._coverage, self._prefixes = coverage, {*coverage.rules.prefixes, *now.prefixes}
        self.foreign, self.unknown = NO_KEYS, ALL_KEYS - (coverage.held & coverage.keys)
        self.warnings = coverage.warnings()
        wanted = coverage.ranges_of(scope.region, scope.databases, scope.prefix, self._prefixes)
        made_regional, made_global = defaultdict[str, list["Range"]](list), []
        for old in wanted:
            instances = now.instances(old.database, old.prefix)
            if instances[0].is_regional and not old.is_regional:
                keeper = next((each.instance for each in instances if not region_tag(each.stored_id)), coverage.region)
                if keeper != scope.region and (in_place or keeper in now.regions):
                    made_regional[keeper].append(old)
            elif in_place and region_tag(old.stored_id) and not instances[0].is_regional:
                made_global.append(old)
        for keeper, ranges in made_regional.items():
            self.foreign |= self._report(
                ranges,
                f"have become regional since the backup, and are left out as those of {keeper}: restore them at a "
                f"node of {keeper}, or here with --from-region {keeper}",
            )
        if made_global:
            self.unknown |= self._report(made_global, "have become global since the backup, so none of them is deleted")
        is_new = scope.region not in (*coverage.regions, *coverage.expelled)
        if is_new and any(each.is_regional for each in coverage.rules.ranges()):
            self.warnings.append(f"the backup knows no region {scope.region}, whose regional keys are unchanged")
        self.gaps = coverage.gaps(filter_of(wanted, self._prefixes) & (self.unknown | self.foreign))

    def _report(self, ranges: Iterable[Range], text: str) -> KeyFilter:
        keys = filter_of(ranges, self._prefixes)
        self.warnings.append(f"the keys of {name_gaps(self._coverage.gaps(keys))} {text}")
        return keys
