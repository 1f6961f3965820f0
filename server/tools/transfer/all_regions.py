"""Reads what one region's clients see, and under spare database numbers the regional keys of the other regions."""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final, NamedTuple

import msgspec

from everwrite.client.news import read_news
from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES
from everwrite.errors import UnreachableError
from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.settings.coverage import Coverage, Gap, name_gaps
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner

__all__ = ["AllRegions"]

# Enough for an election. A live export copies nothing else meanwhile.
_PATIENCE_SECONDS: Final = 10.0


class _Origin(NamedTuple):
    """A database of another region, whose regional keys all begin with one of the `prefixes`."""

    region: str
    scanner: Scanner
    database: int
    prefixes: list[bytes]


class AllRegions(Scanner):
    """Until `add_others`, a plain scanner of `connection`.

    Attributes:
        moved: The other regions' databases, by the numbers that they are read under.
    """

    def __init__(self, connection: Connection, report: Report) -> None:
        super().__init__(connection, report)
        self.moved: dict[int, _Origin] = {}
        self._connections = ExitStack()
        self._coverage = Coverage("", ())

    def close(self) -> None:
        """Close the connections to other regions."""
        self._connections.close()

    def add_others(self, coverage: Coverage, databases: Collection[int], lacks: Callable[[str], None]) -> bool:
        """Find the other regions' keys, and give them unused ones of the target's `databases`, the highest first.

        A later call keeps the numbers that are still unused. `lacks` is told of keys that have to be left out.
        Returns whether all regions were reached.
        """
        self.close()
        gaps, self._coverage, has_all = coverage.gaps(), coverage, True
        regional = [gap for gap in gaps if gap.instance != ALL_REGIONS]
        earlier = {(each.region, each.database): n for n, each in self.moved.items() if not self.has_own_keys(n)}
        taken = {*earlier.values(), *(number for gap in regional for number in gap.databases if not gap.prefix)}
        unused = [number for number in databases if number < DATABASES and number not in taken]
        spare = (number for number in sorted(unused, reverse=True) if not self.has_own_keys(number))
        moved: dict[int, _Origin] = {}
        for region in sorted({gap.instance for gap in regional}):
            its = [gap for gap in regional if gap.instance == region]
            if (scanner := self._reach(region, its, lacks)) is None:
                has_all = False
                continue
            numbered: dict[int, _Origin] = {}
            for origin in _origins(region, scanner, its):
                if (region, origin.database) in earlier:
                    numbered[earlier[region, origin.database]] = origin
                elif next(self._batches(origin), None):
                    numbered[next(spare, -1)] = origin
            if -1 in numbered:
                lacks(
                    f"the target has no spare database for the keys of {name_gaps(its)}: export each region to a "
                    "target of its own, with --this-region-only"
                )
                continue
            moved |= numbered
            gaps = [gap for gap in gaps if gap not in its]
        self.moved, self._report.gaps = moved, msgspec.to_builtins(gaps)
        self._report.moved = [{"region": each.region, "database": each.database, "to": n} for n, each in moved.items()]
        return has_all

    def has_own_keys(self, database: int) -> bool:
        """Whether the region of `connection` has keys in a database."""
        return database in self.connection.databases and next(super().key_batches([database]), None) is not None

    def key_batches(self, databases: Sequence[int] | None = None) -> Iterator[tuple[int, list[bytes]]]:
        """Those of the other regions come last."""
        wanted = self.connection.databases if databases is None else databases
        yield from super().key_batches([number for number in wanted if number not in self.moved])
        for number in self.moved if databases is None else self.moved.keys() & databases:
            yield from ((number, keys) for keys in self._batches(self.moved[number]))

    def read(self, database: int, keys: Sequence[bytes], large: dict[bytes, bytes] | None = None) -> list[Entry]:
        """Each key is read in its region."""
        if (origin := self.moved.get(database)) is None:
            return super().read(database, keys, large)
        return [each._replace(database=database) for each in origin.scanner.read(origin.database, keys, large)]

    def reader(self, database: int, key: bytes) -> KeyReader:
        """See `read`."""
        origin = self.moved.get(database)
        return origin.scanner.reader(origin.database, key) if origin else super().reader(database, key)

    def _reach(self, region: str, gaps: list[Gap], lacks: Callable[[str], None]) -> Scanner | None:
        seed, news = self.connection.endpoint, read_news(self.connection.pipeline([(b"INFO", b"nodes")])[0])
        nodes = [each for each in (news.nodes if news else ()) if each.region == region and each.state != "unhealthy"]
        addresses = [(each.address.host, each.address.port) for each in nodes]
        cause = "no healthy node of it serves them"
        if addresses and all(region in gap.held_in for gap in gaps):
            (host, port), *alternates = addresses
            endpoint = replace(seed, host=host, port=port, alternates=tuple(alternates), tls_alias=seed.host)
            try:
                connection = self._connections.enter_context(
                    Connection(endpoint, self._report.notify, _PATIENCE_SECONDS)
                )
            except UnreachableError as error:
                cause = f"{error}; client_address sets where a node is reached"
            else:
                if connection.info(b"replication").get("region") == region:
                    return Scanner(connection, self._report)
                cause = f"{connection.endpoint} is no node of it"
        lacks(f"the keys of {name_gaps(gaps)} would be left out, because {region} cannot be read ({cause})")
        return None

    def _batches(self, origin: _Origin) -> Iterator[list[bytes]]:
        coverage = self._coverage
        # The target stands in for this region, so it gets no key that residency rules keep out of it.
        barred = excluded(coverage.residency, coverage.region)
        for prefix in origin.prefixes:
            for page in origin.scanner.scan(
                origin.database, b"MATCH", re.sub(rb"[][*?\\]", rb"\\\g<0>", prefix) + b"*"
            ):
                ranges = ((key, coverage.rules.of_key(origin.database, key, origin.region)) for key in page)
                if keys := [key for key, its in ranges if its.is_regional and its.stored_prefix not in barred]:
                    yield keys


def _origins(region: str, scanner: Scanner, gaps: list[Gap]) -> Iterator[_Origin]:
    for database in sorted({number for gap in gaps for number in gap.databases}):
        prefixes = {gap.prefix.encode() for gap in gaps if database in gap.databases}
        outer = [each for each in sorted(prefixes) if not each.startswith(tuple(prefixes - {each}))]
        yield _Origin(region, scanner, database, outer)
