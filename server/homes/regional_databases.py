"""Regional databases on one node: which instance each database number selects, and changes of a database's scope.

Each region writes only its own instance, so the instances replicate like any other keys and never conflict. A change
of scope moves no keys. It is therefore allowed only after every node has confirmed that the database is empty.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.bindings import access
from everwrite.crdt.database_keys import DATABASES, database_number, database_prefix, instance_id, instances_prefix
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.conf.global_settings import Settings, regional_in
from everwrite.server.peers.request_kinds import DATABASE_SCOPE
from everwrite.server.quorum.rpc import InTurn, Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.quorum.remote import Remote
    from everwrite.server.reactor.frontend import Frontend

__all__ = ["RegionalDatabases"]

SURVEY_SECONDS: Final = 3.0


class _Survey(msgspec.Struct, array_like=True, frozen=True):
    """To a node of each region, which passes it on: may the `changed` databases get their scope in `regional`?

    With `decided`, the change was made, and each node answers once it has applied it.
    """

    changed: list[int]
    regional: list[int]
    decided: bool = False
    passed_on: bool = False


class _Findings(msgspec.Struct, array_like=True, frozen=True):
    """The reasons against a change, and the nodes or regions that did not answer."""

    objections: list[str] = []
    silent: list[str] = []


_FINDINGS: Final = msgspec.msgpack.Decoder(_Findings)


class RegionalDatabases:
    """Applies the setting `databases.N.scope` to a node's frontend, and checks changes of it.

    `regions(kind)` gives the other regions with their reachable nodes, with a `kind` only those that answer it.
    `neighbours()` gives the other nodes of this region, and `homed()` the key prefixes that have a home region.
    """

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        remote: Remote,
        *,
        place: tuple[str, str],
        regions: Callable[[int | None], Mapping[str, Sequence[str]]],
        neighbours: Callable[[], Sequence[str]],
        homed: Callable[[], Collection[bytes]],
    ) -> None:
        self._store, self._frontend, self._remote = store, frontend, remote
        self._region, self._node = place
        self._regions, self._neighbours, self._homed = regions, neighbours, homed
        self._regional: list[int] = []
        self._changed = trio.Event()
        remote.servers[DATABASE_SCOPE] = self._serve

    def follow(self, settings: Settings) -> None:
        """Apply the settings. Clients that have selected a database whose scope changes are disconnected."""
        if (regional := regional_in(settings)) == self._regional:
            return
        self._regional = regional
        self._changed.set()
        self._changed = trio.Event()
        ids = [instance_id(number, self._region) if number in regional else number for number in range(DATABASES)]
        self._frontend.databases = ids
        # Their watched keys, queued commands and blocking commands belong to the former scope.
        for client in self._frontend.clients():
            if client.database != ids[database_number(client.database)]:
                self._frontend.close_client(client.id)

    def is_regional(self, number: int) -> bool:
        """Whether the database with this number is regional."""
        return number in self._regional

    def info(self) -> dict[str, str]:
        """The field of INFO that lists the regional databases."""
        return {"regional_databases": ",".join(map(str, self._regional))}

    async def check(self, before: Settings, after: Settings) -> None:
        """Raise `ConfigError` if a database may not change its scope, or `Unavailable` if a node does not answer."""
        if not (survey := _survey_of(before, after)).changed:
            return
        path = ", ".join(f"databases.{number}.scope" for number in survey.changed)
        findings = await self._ask_all(survey)
        if objections := [*self._obstacles(), *findings.objections]:
            raise ConfigError(f"{path} was not changed: {objections[0]}")
        if findings.silent:
            raise Unavailable(
                f"{path} was not changed: every node must confirm that the database is empty, but "
                f"{findings.silent[0]} is unreachable from {self._region}/{self._node} or runs an older release "
                "(required 1, alive 0)",
                required=1, alive=0,
            )  # fmt: skip

    async def confirm(self, before: Settings, after: Settings) -> None:
        """Wait a bounded time until all nodes have applied a change, so that clients can be started at once."""
        if (survey := _survey_of(before, after)).changed:
            await self._ask_all(replace(survey, decided=True))

    def _obstacles(self) -> Iterator[str]:
        current, tags = self._regions(DATABASE_SCOPE), {instance_id(1, self._region): self._region}
        for region, nodes in self._regions(None).items():
            for node in sorted({*nodes} - {*current.get(region, ())}):
                yield f"{node} runs an older release, which has no regional databases: upgrade it first"
            if (other := tags.setdefault(instance_id(1, region), region)) != region:
                yield f"the names of the regions {other} and {region} have the same hash, so they would share keys"

    async def _ask_all(self, survey: _Survey) -> _Findings:
        request = Request(
            self._remote.ask, DATABASE_SCOPE, msgspec.msgpack.encode(survey), _FINDINGS.decode, SURVEY_SECONDS
        )
        found: dict[str, _Findings] = {}

        async def ask(region: str, nodes: Sequence[str]) -> None:
            first = (await call_peers(request, InTurn(lambda: nodes))).first
            found[region] = _Findings(silent=[f"region {region}"]) if first is None else first

        async with trio.open_nursery() as nursery:
            for region, nodes in {**self._regions(DATABASE_SCOPE), self._region: [self._node]}.items():
                nursery.start_soon(ask, region, nodes)
        return _combined([findings for _, findings in sorted(found.items())])

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        survey = msgspec.msgpack.decode(payload, type=_Survey)
        with trio.move_on_after(seconds / 3):
            while survey.decided and self._regional != survey.regional:
                await self._changed.wait()
        own = _Findings([] if survey.decided else list(self._objections(survey)))
        passed_on = msgspec.msgpack.encode(replace(survey, passed_on=True))
        request = Request(self._remote.ask, DATABASE_SCOPE, passed_on, _FINDINGS.decode, seconds / 2)
        replies = await call_peers(request, everybody(() if survey.passed_on else self._neighbours()))
        silent = _Findings(silent=[f"{self._region}/{node}" for node in sorted(replies.failures)])
        return msgspec.msgpack.encode(_combined([own, silent, *replies.answers.values()]))

    def _objections(self, survey: _Survey) -> Iterator[str]:
        for number in survey.changed:
            to_regional = number in survey.regional
            prefix = database_prefix(number) if to_regional else instances_prefix(number)
            if any(key.startswith(prefix) for key, _ in access.keys(self._store, prefix, 1)):
                # The key is not named: a user may change settings without the right to read it.
                yield (
                    f"database {number} is not empty at {self._region}/{self._node}: stop its clients, run FLUSHDB"
                    f"{'' if to_regional else ' in every region'}, and try again"
                )
            if to_regional and any(each.startswith(prefix) for each in self._homed()):
                yield f"keys of database {number} have a home region of their own: remove it first"


def _survey_of(before: Settings, after: Settings) -> _Survey:
    regional = regional_in(after)
    return _Survey(sorted({*regional} ^ {*regional_in(before)}), regional)


def _combined(parts: Sequence[_Findings]) -> _Findings:
    return _Findings(
        [each for part in parts for each in part.objections], [each for part in parts for each in part.silent]
    )
