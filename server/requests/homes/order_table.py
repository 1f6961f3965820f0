"""The home of each key's ordered commands, derived from the order rows of the ownership table. Sans-I/O.

An *order row* is a move whose prefix is `ORDER_MARK` and a stored prefix. The *root* row, with the empty one, covers
all keys that no other row does. Order rows have leases and elections, but no fences: plain writes share their keys.

Invariant: a key's ordered commands run only in the region of its row, and wait while that region may not store the key.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import DATABASES, client_key, database_number, database_of, database_prefix
from everwrite.server.common.placement.residency import Rules, excluded
from everwrite.server.common.settings.ordering import Ordering
from everwrite.server.requests.homes.moves import ORDER_MARK, keys_prefix

__all__ = ["ARRIVING", "HERE", "OWNED", "OrderRows", "order_routes", "vacancies"]

# The numbers of homes, as in levels.pxd: this region; this one, but not yet; others follow.
HERE: Final = 1
ARRIVING: Final = 2
# In place of a number: all writes of the key go to one region.
OWNED: Final = 0xFFFF


class OrderRows(NamedTuple):
    """All that decides where ordered commands run.

    `regions`: of each order row, by its prefix. `rules`: the residency rules now, and after their current change.
    `owned`: by stored prefix, whether one region executes all writes.
    `generations`: the stored prefixes of the later generations of global databases.
    """

    ordering: Ordering
    regions: tuple[tuple[bytes, str], ...]
    rules: tuple[Rules, ...]
    owned: tuple[tuple[bytes, bool], ...]
    generations: tuple[bytes, ...]

    def row_of(self, key: bytes) -> bytes | None:
        """The prefix of the row of a stored key. A bucket's row comes before that of the key's database."""
        database, name = database_prefix(database_number(database_of(key))), client_key(key)
        covering = [
            (len(client_key(own)), len(own), prefix)
            for prefix, _ in self.regions
            if database_prefix(database_of(own := keys_prefix(prefix))) in (b"", database)
            and name.startswith(client_key(own))
        ]
        return max(covering)[2] if covering else None

    def may_store(self, region: str, key: bytes) -> bool:
        """Whether the residency rules let a region store a key."""
        return not any(key in excluded(rules, region) for rules in self.rules)

    def classes(self) -> Iterator[tuple[bytes, int]]:
        """Stored prefixes whose keys are treated alike, each with OWNED, with 0, or with HERE if it needs a row."""
        owned, rules = dict(self.owned), [rule for each in self.rules for rule in each]
        stored = [*owned, *(keys_prefix(prefix) for prefix, _ in self.regions)]
        names = {b"", *map(client_key, stored), *dict(self.ordering.buckets), *(rule.prefix for rule in rules)}
        databases = {*map(database_prefix, range(DATABASES)), *self.generations}
        owners = Buckets(owned)
        # The prefix of all instances of a database is no stored key.
        for prefix in sorted({*owned, *(each + name for each in databases for name in names if name[:1] != b"\0")}):
            ordered = self.ordering.orders(database_number(database_of(prefix)), client_key(prefix))
            yield prefix, OWNED if owners.level_of(prefix) else HERE * ordered

    def is_vacant(self, key: bytes) -> bool:
        """Whether a key lacks a row whose region may store it."""
        row = self.row_of(key)
        return row is None or bool((region := dict(self.regions)[row]) and not self.may_store(region, key))


@lru_cache(maxsize=8)
def vacancies(rows: OrderRows) -> list[bytes]:
    """The prefixes of the rows that are missing, or in a region that may not store their keys; the shortest first."""
    vacant = (prefix for prefix, kind in rows.classes() if kind == HERE and rows.is_vacant(prefix))
    found = {database_prefix(database_number(database_of(each))) + client_key(each) for each in vacant}
    return [ORDER_MARK + each for each in sorted(found, key=lambda each: (len(client_key(each)), len(each), each))]


@lru_cache(maxsize=8)
def order_routes(rows: OrderRows, numbers: tuple[int, ...]) -> Mapping[bytes, int]:
    """The table for `Levels.set_homes`. `numbers`: of the home of each row, in the order of `regions`."""
    if not rows.ordering.is_used:
        return {}
    homes: dict[bytes | None, int] = dict(zip(dict(rows.regions), numbers, strict=True))
    routes = {
        prefix: kind if kind != HERE else ARRIVING if rows.is_vacant(prefix) else homes[rows.row_of(prefix)]
        for prefix, kind in rows.classes()
    }
    # Keys of a database without entries are looked up in those of database 0, which keeps the table small.
    for number in range(1, DATABASES):
        own = [prefix for prefix in routes if database_of(prefix) == number]
        if all(routes[prefix] == routes.get(client_key(prefix)) for prefix in own):
            for prefix in own:
                del routes[prefix]
    return routes
