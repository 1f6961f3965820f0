"""The commands of a region that would get CROSSSLOT if a ring change separated their keys."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from everwrite.crdt.database_keys import database_number, database_of, database_pin, database_prefix
from everwrite.server.commands.handlers.command_table import BY_NAME
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.crdt.placement import PlacementRule
    from everwrite.server.services.inspection.inspector import Inspector

__all__ = ["MultiKeyTraffic"]

# Long enough for daily jobs, and short enough to forget an application that was fixed.
RECENT_SECONDS: Final = 86_400

# See `KeySpread.report`.
_Spread = tuple[int, str, int, float, tuple[bytes, bytes], bytes]


class MultiKeyTraffic:
    """Collects what `report` returns at each node of the region. `rule()` gives the placement rule."""

    def __init__(
        self, inspector: Inspector, report: Callable[[], Iterable[_Spread]], rule: Callable[[], PlacementRule]
    ) -> None:
        self._inspector = inspector
        inspector.topics["multi_key_traffic"] = lambda: [each for each in report() if _is_current(each, rule())]
        inspector.redactions["multi_key_traffic"] = lambda spreads, hides: [
            each for each in spreads if not any(map(hides, (*each[4], each[5])))
        ]

    async def __call__(self) -> dict[str, Any]:
        """The `items`, most frequent first, and the `missing` nodes that did not answer."""
        answers, missing = await self._inspector.gather("multi_key_traffic", list[_Spread], own_region=True)
        return {"items": _merged(answers), "missing": missing}


def _is_current(spread: _Spread, rule: PlacementRule) -> bool:
    """Whether the last call was recent, and no pin has brought the keys of every counted call together since."""
    database, _, _, age, keys, shared = spread
    covered = database_pin(database_number(database)) in rule.pins or any(
        each.startswith(rule.pins) for each in (shared, shared.removeprefix(database_prefix(database)))
    )
    return age < RECENT_SECONDS and not (covered and len({rule.partition_of(key, rule.bits) for key in keys}) == 1)


def _merged(answers: Mapping[str, Iterable[_Spread]]) -> list[dict[str, Any]]:
    items: dict[tuple[int, str], dict[str, Any]] = {}
    newest_first = sorted((each for spreads in answers.values() for each in spreads), key=lambda each: each[3])
    for database, name, calls, age, keys, _ in newest_first:
        number, sent = database_number(database), BY_NAME[name].sent_as if name in BY_NAME else name
        command = "MULTI" if sent == "exec" else sent.upper().replace("|", " ")
        example = [shown_bytes(key.removeprefix(database_prefix(database_of(key))), whole=True) for key in keys]
        item = {"database": number, "command": command, "calls": 0, "seconds_ago": round(age), "keys": example}
        items.setdefault((number, command), item)["calls"] += calls
    return sorted(items.values(), key=lambda item: -item["calls"])
