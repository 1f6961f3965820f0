"""Groups the rows of `GET /v1/ownership` by rule, for the command line and the dashboard."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

__all__ = ["grouped"]

Row = dict[str, Any]

_RULE: Final = ("scope", "region", "owner", "failover", "moving", "fenced", "policy", "stored_in")
_AMOUNTS: Final = ("keys", "bytes", "unreplicated_keys")


def grouped(rows: Iterable[Row]) -> list[Row]:
    """One row for the buckets that share a rule, each with `prefixes`; databases have none.

    A homed bucket keeps its own row, because its home moves alone. A shared database whose only keys are regional ones
    gets a row too, so that it is not taken for a regional database.
    """
    groups: dict[object, list[Row]] = {}
    for at, row in enumerate(_with_shared_databases(rows)):
        is_alone = not row["prefix"] or row["scope"] == "homed"
        groups.setdefault(at if is_alone else repr([row.get(name) for name in _RULE]), []).append(row)
    return [_joined(each) for each in groups.values()]


def _with_shared_databases(rows: Iterable[Row]) -> Iterator[Row]:
    listed = set()
    for row in rows:
        if row.get("partial") and row["database"] not in listed:
            shared = {"scope": "global", "region": None, "owner": None, "failover": None, "stored_in": None}
            yield row | shared | dict.fromkeys(_AMOUNTS, 0) | {"moving": False, "fenced": [], "partial": False}
        listed.add(row["database"])
        yield row


def _joined(rows: list[Row]) -> Row:
    prefixes = tuple(row["prefix"] for row in rows if row["prefix"])
    # A row's amounts include those of the longer prefixes within it.
    outer = [row for row in rows if sum(map((row["prefix"] or "").startswith, prefixes)) <= 1]
    amounts = {name: sum(row[name] for row in outer) for name in _AMOUNTS}
    return rows[0] | amounts | {"prefixes": [*prefixes], "complete": all(row["complete"] for row in outer)}
