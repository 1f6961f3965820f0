"""What ordering costs, in lines for status and the dashboard."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from everwrite.server.common.settings.ordering import WITHOUT_WITNESS, local_order_hint
from everwrite.server.requests.homes.order_use import PREFIXES_MAX, RoundTrips
from everwrite.util.quantities import plural

__all__ = ["ordering_notes"]


def ordering_notes(homes: Iterable[Mapping[str, Any]], round_trips: Iterable[RoundTrips], voters: int) -> Iterator[str]:
    """`homes`: as in `OrderSteward.shown`. `round_trips`: of all nodes. `voters`: the regions, and the witness."""
    for each in homes:
        placement = "pinned" if each["pinned"] else "follows the use"
        yield f"{each['name']} run in {each['region']} ({placement}, {each['failover']} failover)"
    if homes and voters == 2:
        yield WITHOUT_WITNESS
    counts, prefixes = Counter[tuple[int, str]](), dict[str, set[str]]()
    for trips in round_trips:
        counts[trips.database, trips.pattern] += trips.count
        prefixes.setdefault(trips.pattern, set()).add(trips.prefix)
    for (number, pattern), count in counts.most_common(PREFIXES_MAX):
        note = f"{pattern} in database {number}: about {plural(count, 'round trip')} in the last minute"
        # One node may know of other keys with the prefix.
        if prefix := min(prefixes[pattern]):
            note += f". {local_order_hint(prefix)}"
        yield note
