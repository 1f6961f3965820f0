"""Takes an operator's orders about instances to a node that can carry them out."""

import base64
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    DATABASES,
    client_key,
    database_number,
    database_of,
    recorded_key,
)
from everwrite.errors import ConfigError, EverwriteError
from everwrite.server.common.settings.global_settings import regional_in, regional_prefixes
from everwrite.server.common.settings.instance_settings import Instance, instance_in, instances_in
from everwrite.server.common.util.refusal_texts import without_counts
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.messages import (
    REQUESTS,
    Ahead,
    Current,
    Discard,
    Job,
    Late,
    News,
    Order,
    Outcome,
    Show,
    ShowLate,
    ShowOwners,
    Transfer,
)
from everwrite.server.control.database_moves.overview import Overview
from everwrite.server.replication.protocol.wire.request_kinds import INSTANCES
from everwrite.server.requests.homes.moves import name_of
from everwrite.server.requests.rpc.rpc import InTurn, Request, call_peers
from everwrite.types.table import EVENT_NAMES, KIND_NAMES, KINDS, types_with
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.database_moves.early_states import EarlyStates
    from everwrite.server.control.database_moves.fence_agent import FenceAgent
    from everwrite.server.control.database_moves.key_jobs import KeyJobs
    from everwrite.server.control.database_moves.late_sets import LateSets
    from everwrite.server.control.database_moves.transfers import InstanceMoves
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Standby"]

# An order that takes longer goes on in the background, and is given again to get its result.
ANSWER_SECONDS: Final = 10.0
RELAY_SECONDS: Final = 20.0
# How long such a result waits to be fetched.
KEEP_SECONDS: Final = 5.0
COUNTED_KEYS: Final = 10_000

_OUTCOME: Final = msgspec.msgpack.Decoder(Outcome)


@dataclass
class _Task:
    done: trio.Event = field(default_factory=trio.Event)
    outcome: Outcome = field(default_factory=Outcome)


class Standby:
    """Serves the requests of the kind INSTANCES.

    `neighbours()` gives the reachable data nodes of this region. `is_settled()`: see `News`.
    """

    def __init__(
        self,
        configuration: ConfigAgent,
        remote: Remote,
        transfers: InstanceMoves,
        jobs: KeyJobs,
        late_sets: LateSets,
        early: EarlyStates,
        fences: FenceAgent,
        homes: Homes,
        policies: Policies,
        neighbours: Callable[[], Sequence[str]],
        stores: Callable[[], bool],
        is_settled: Callable[[], bool],
    ) -> None:
        self.region, self._table = homes.region, homes.table
        self._early, self._fences, self._is_settled = early, fences, is_settled
        self._configuration, self._remote, self._neighbours, self._stores = configuration, remote, neighbours, stores
        self._transfers, self._jobs, self._late_sets = transfers, jobs, late_sets
        self._regions, self._expelled = transfers.regions, transfers.expelled
        self.overview = Overview(homes.table, transfers, jobs, late_sets, policies)
        self._tasks: dict[Order, _Task] = {}
        self._send, self._receive = trio.open_memory_channel[tuple[Order, _Task]](float("inf"))
        remote.servers[INSTANCES] = self._serve

    async def run(self) -> None:
        """Carry out orders until cancelled."""
        async with trio.open_nursery() as nursery:
            async for order, task in self._receive:
                nursery.start_soon(self._run_task, order, task)

    async def order(self, order: Order) -> bytes | None:
        """The result of an order in JSON; None if it is still running, so that it has to be given again.

        Raises `ConfigError` if it is refused, and `Unavailable` if it has failed.
        """
        outcome = await self._outcome(order)
        if outcome.error:
            raise ConfigError(outcome.error) if outcome.invalid else refused(outcome.error)
        return outcome.result

    def is_moving(self, order: Transfer) -> bool:
        """Whether this node is carrying out a transfer of the same instance."""
        running = (each for each, task in self._tasks.items() if isinstance(each, Transfer) and not task.done.is_set())
        return any((each.number, each.region) == (order.number, order.region) for each in running)

    def problems(self) -> list[str]:
        """What an operator still has to do after takeovers and failovers."""
        instances = instances_in(self._configuration.document.settings)
        regional = [each for each in instances if not each.is_global]
        moving = (each for each in regional if each.moving)
        found = [f"{each} is being moved, and refuses writes: see `everwrite operations`" for each in moving]
        for each in (*self._databases_with_late_sets(), *regional):
            for late_set in self._late_sets.of(each):
                if (writer := late_set.writer) in self._regions() and not self._regions()[writer]:
                    continue  # only its return shows whether it has any
                command = f"everwrite database discard {each.number}" + f" {each.region}" * (not each.is_global)
                advice = f"see `everwrite conflicts list --unreplicated`, then run `{command}`"
                fences = self._table.open_fences(self._table.newest(late_set.prefix))
                if writer not in self._expelled() and any(fence.region == writer for fence in fences):
                    advice = f"more can arrive until all nodes of {writer} run and are repaired"
                name = name_of(late_set.prefix) if late_set.epoch and each.is_global else each
                found.append(f"{name} has sealed keys of its former home {writer}: {advice}")
        return [*self._fences.problems(), *found]

    def _databases_with_late_sets(self) -> list[Instance]:
        return [self._instance(number, ALL_REGIONS) for number in sorted(self._late_sets.ids()) if number < DATABASES]

    async def _serve(self, payload: bytes, _seconds: float) -> bytes:
        request = REQUESTS.decode(payload)
        if isinstance(request, Current):
            document, settled = self._configuration.document, self._is_settled()
            return msgspec.msgpack.encode(News(document if document.version > request.version else None, settled))
        if isinstance(request, Late):
            return msgspec.msgpack.encode(await self._fences.override(request))
        if isinstance(request, Ahead):
            return msgspec.msgpack.encode(await self._early.answer(request))
        if isinstance(request, Job):
            return msgspec.msgpack.encode(await self._jobs.run_here(request))
        return msgspec.msgpack.encode(await self._outcome(request))

    async def _outcome(self, order: Order) -> Outcome:
        if not self._stores():
            return await self._relay(order, self.region, self._neighbours())
        if isinstance(order, Transfer) and order.to in self._regions():
            return await self._relay(order, order.to, self._regions()[order.to])
        if isinstance(order, Transfer) and order.to in self._expelled() and order not in self._tasks:
            # Residency rules can keep the instance out of this region.
            holder = self._instance(order.number, order.region).holder
            if nodes := self._regions().get(holder):
                return await self._relay(order, holder, nodes)
        if (task := self._tasks.get(order)) is None:
            task = self._tasks[order] = _Task()
            self._send.send_nowait((order, task))
        with trio.move_on_after(ANSWER_SECONDS):
            await task.done.wait()
            self._forget(order, task)
        return task.outcome

    async def _relay(self, order: Order, region: str, nodes: Sequence[str]) -> Outcome:
        request = Request(self._remote.ask, INSTANCES, msgspec.msgpack.encode(order), _OUTCOME.decode, RELAY_SECONDS)
        # In a fixed order, so that an order that is given again finds its task.
        first = (await call_peers(request, InTurn(lambda: sorted(nodes), idempotent=False))).first
        return first or Outcome(error=f"no data node of {region} answers: see `everwrite status`")

    async def _run_task(self, order: Order, task: _Task) -> None:
        try:
            task.outcome = Outcome(json.dumps(await self._carry_out(order)).encode())
        except EverwriteError as error:
            task.outcome = Outcome(None, without_counts(error), isinstance(error, ConfigError))
        task.done.set()
        await trio.sleep(KEEP_SECONDS)
        self._forget(order, task)

    def _forget(self, order: Order, task: _Task) -> None:
        if self._tasks.get(order) is task:
            del self._tasks[order]

    async def _carry_out(self, order: Order) -> object:
        known = sorted({self.region, *self._regions(), *self._expelled()})
        settings = self._configuration.document.settings
        if isinstance(order, ShowOwners):
            return await self.overview.rows(settings, known, 1 << 62 if order.exact else COUNTED_KEYS)
        if isinstance(order, Show):
            listed = {(number, region) for number in regional_in(settings) for region in known}
            listed |= {(0, region) for region in known if regional_prefixes(settings)}
            listed |= {each[:2] for each in await self.overview.prefix_instances(settings, known)}
            listed |= {each[:2] for each in instances_in(settings) if each.is_global or each.holder or each.moving}
            listed |= {each[:2] for each in self._databases_with_late_sets()}
            return [self._shown(*each) for each in sorted(listed)]
        self.check(order)
        if isinstance(order, ShowLate):
            return await self._late_page(order)
        notes: dict[str, object] = {}
        if isinstance(order, Discard):
            keys: int | None = await self._transfers.discard(order)
        elif order.to not in (self.region, order.region):
            raise ConfigError(f"{order.to} was expelled")
        else:
            await self._transfers.transfer(order)
            if order.to in self._expelled():
                notes["expelled"] = True
            keys = None
            with suppress(EverwriteError):  # the move has succeeded
                keys = await self._transfers.count_keys(self._instance(order.number, order.region))
        return {**self._shown(order.number, order.region), "keys": keys} | notes

    def check(self, order: Transfer | Discard | ShowLate) -> None:
        """Raise `ConfigError` unless the instance and the regions of an order exist."""
        known = sorted({self.region, *self._regions(), *self._expelled()})
        is_regional = order.number in regional_in(self._configuration.document.settings)
        if order.region == ALL_REGIONS and not isinstance(order, Transfer):
            if is_regional and not self._late_sets.of(self._instance(order.number, ALL_REGIONS)):
                raise ConfigError(f"database {order.number} is regional: name the region that was taken over")
            return
        if not (is_regional or regional_prefixes(self._configuration.document.settings)):
            advice = "see `everwrite ownership`" if isinstance(order, Transfer) else "leave out the region"
            raise ConfigError(f"database {order.number} is not regional: {advice}")
        for region in (order.region, *([order.to] if isinstance(order, Transfer) else [])):
            if region not in known:
                raise ConfigError(f"there is no region {region}: the regions are {', '.join(known)}")

    def _instance(self, number: int, region: str) -> Instance:
        return instance_in(self._configuration.document.settings, number, region)

    def _shown(self, number: int, region: str) -> dict[str, Any]:
        instance = self._instance(number, region)
        return {
            "database": number,
            "region": None if instance.is_global else region,
            "served_by": self._table.newest(instance.move_prefix).region if instance.is_global else instance.writer,
            "served_as": instance.alias or number,
            "generation": instance.generation,
            "moving": instance.moving,
            "sealed": [
                {"generation": late_set.generation, "written_by": late_set.writer, "at_ms": late_set.at_ms}
                for late_set in self._late_sets.of(instance)
            ],
        }

    async def _late_page(self, order: ShowLate) -> dict[str, Any]:
        late_sets = self._late_sets.of(self._instance(order.number, order.region))
        away = {
            late_set.writer
            for late_set in late_sets
            if late_set.writer != self.region and not self._regions().get(late_set.writer)
        }
        page: dict[str, Any] = {"writes": [], "cursor": None, "unreachable": sorted(away)}
        remaining = sorted(
            (late_set.keys, late_set) for late_set in late_sets if late_set.keys >= order.start[: len(late_set.keys)]
        )
        if not remaining:
            return page
        (_, late_set), *later = remaining
        late, end = await self._transfers.list_late(late_set, order.start)
        end = end or (later[0][0] if later else None)
        page["writes"] = [
            {
                "generation": late_set.generation,
                "written_by": late_set.writer,
                "at_ms": late_set.at_ms,
                **_shown_key(recorded_key(each.key)),
                "type": _TYPES.get(each.kind, each.kind),
                "elements": [_shown_element(each.kind, *element) for element in each.elements],
                "removed": each.removed and [_shown_element(each.kind, *element) for element in each.removed],
                "applied_keys": [*map(_shown_key, each.applied)],
            }
            for each in late
        ]
        return page | {"cursor": end and base64.urlsafe_b64encode(end).decode()}


_TYPES: Final = dict(zip(KIND_NAMES, EVENT_NAMES, strict=True))


def _shown_key(stored: bytes) -> dict[str, object]:
    return {"database": database_number(database_of(stored)), "key": shown_bytes(client_key(stored), whole=True)}


def _shown_element(kind: str, name: bytes, value: bytes) -> dict[str, object]:
    # The name of a list's item is its position, and a set's member has no value.
    parts = {} if kind == "string" or kind in types_with("listed positional") else {"name": name}
    parts |= {} if kind in types_with("listed") and not KINDS[KIND_NAMES.index(kind)].value_bytes else {"value": value}
    return {label: shown_bytes(part, whole=True) for label, part in parts.items()}
