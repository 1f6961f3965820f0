"""Collects the key states that have overtaken the logs, before a new owner serves.

A write at GLOBAL_QUORUM or SERIAL reaches a majority of the regions as a state. No applied vector shows it, so an
owner that only waited for log positions would leave out a write that must survive the loss of a region.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.bindings.overrides import key_positions
from everwrite.crdt.clock import covers, merge
from everwrite.crdt.database_keys import client_key, database_of, database_prefix, recorded_key
from everwrite.crdt.need import LateWrite
from everwrite.errors import WriteTimeout
from everwrite.replica.log.updated_keys import logged_keys, updated_keys
from everwrite.server.common.settings.consistency import Level
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.messages import Ahead, States
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import INSTANCES
from everwrite.server.requests.rpc.rpc import Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.moves import Fence, Move
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.shown_states import ShownStates
    from everwrite.server.requests.rpc.rpc import Call

__all__ = ["EarlyStates"]

MERGE_SECONDS: Final = 2.0
ASK_SECONDS: Final = 60.0
# The position of the origins whose writes are not asked for.
_UNLIMITED: Final = 1 << 62
_USER_SPACE: Final = b"\2"

_STATES: Final = msgspec.msgpack.Decoder(States)


class EarlyStates:
    """Asks for the states beyond a fence, and answers."""

    def __init__(
        self,
        store: Database,
        coordination: Coordination,
        homes: Homes,
        shown: ShownStates,
        call: Call,
    ) -> None:
        self._store, self._coordination, self._homes, self._call = store, coordination, homes, call
        self._shown = shown

    async def fetch(self, move: Move) -> set[bytes]:
        """The states that the reachable regions have beyond the fences of a move.

        Raises `Unavailable` if one does not answer, or if those that do may all lack a write of a majority.
        """
        deposed, states, heard = move.fences[-1].region, set[bytes](), set[str]()
        quorums = self._quorums(move) if move.voters else []

        def has_quorums() -> bool:
            return all(len(heard & regions) >= needed for regions, needed in quorums)

        for region in sorted(self._homes.reachable(), key=deposed.__eq__):
            # The former owner can still look reachable, and a request to it would wait for the link's timeout.
            if region != deposed or not has_quorums():
                new = [each for each in move.fences if not self._homes.table.has_reached(move, each, "adopted")]
                found, is_complete = await self._ask(move, region, new)
                states |= found
                heard.update([region] * is_complete)
        if not has_quorums():
            raise refused("no majority of the regions has told its writes at GLOBAL_QUORUM and SERIAL")
        return states

    def _quorums(self, move: Move) -> list[tuple[set[str], int]]:
        """Sets of regions, each with the number that intersects every majority which has written keys of a move."""
        residency = self._homes.table.residency
        # A witness votes on the move, but is in no quorum of a write.
        if not residency.plan.epoch and not move.has_witness:
            return [({*move.voters}, len(move.voters) // 2 + 1)]
        # Rules within the prefix have their own regions, and the move's voters follow a change only later.
        rules, regions = residency.plan.voting, dict.fromkeys((self._homes.region, *self._homes.regions()))
        databases = {database_of(move.prefix), *(rule.number for rule in rules)}
        prefixes = {client_key(move.prefix), *(rule.prefix for rule in rules)}
        nested = self._keys_of(move, [database_prefix(each) + prefix for each in databases for prefix in prefixes])
        holders = ({*residency.voters_of(key, regions)} for key in (move.prefix, *nested))
        return [(each, (len(each) + 1) // 2) for each in holders]

    async def _ask(self, move: Move, region: str, fences: Iterable[Fence]) -> tuple[set[bytes], bool]:
        """A region's states beyond some fences, and `States.complete`. Raises `Unavailable`."""
        payload = msgspec.msgpack.encode(self._question(move, fences))
        found = _STATES.decode(await self._homes.ask_region(region, INSTANCES, payload, ASK_SECONDS))
        wanted = self._keys_of(move, [key for key, _ in found.states])
        return {state for key, state in found.states if key in wanted}, found.complete

    async def keys_beyond(self, move: Move, fence: Fence) -> list[bytes]:
        """A superset of this node's keys with writes beyond a fence."""
        return await trio.to_thread.run_sync(self._updated, self._question(move, [fence]))

    async def merge(self, writes: Sequence[LateWrite]) -> None:
        """Join those states that this node stores, and offer them to their keys' leaders."""
        if own := [write for write in writes if self._coordination.stores(write.key)]:
            # Replicas that enforce the fence refuse them, and get them with the key's override.
            with suppress(WriteTimeout):
                await self._shown.show([w.key for w in own], [w.body for w in own], Level.LOCAL_QUORUM, MERGE_SECONDS)

    def _keys_of(self, move: Move, keys: Sequence[bytes]) -> set[bytes]:
        moves = self._homes.table.moves_of(map(recorded_key, keys))
        covered = (key for key, its in zip(keys, moves, strict=True) if its and its.prefix == move.prefix)
        return {key for key in covered if self._homes.table.residency.allows(self._homes.table.writer_of(move), key)}

    def _question(self, move: Move, fences: Iterable[Fence]) -> Ahead:
        names = origin_names(self._store)
        cuts = {fence.region: fence.cut or {} for fence in fences}
        positions = {o: cuts[region].get(o, 0) if region in cuts else _UNLIMITED for o, (region, _) in names.items()}
        newest = {names[origin]: positions[origin] for origin in sorted(names, key=positions.__getitem__)}
        since = min((newest.get((each, node), 0) for each in cuts for node in self._homes.data_nodes(each)), default=0)
        return Ahead(0, positions, passed_on=False, move=move, since=since)

    async def answer(self, asked: Ahead) -> States:
        """The states of this node and, unless the request was passed on, of the others in its region."""
        payload = msgspec.msgpack.encode(replace(asked, passed_on=True))
        request = Request(self._call, INSTANCES, payload, _STATES.decode, ASK_SECONDS / 2)
        neighbours = () if asked.passed_on else self._coordination.living_neighbours()
        own, replies = await self._own(asked), await call_peers(request, everybody(neighbours))
        parts, members = [own, *replies.answers.values()], self._homes.data_nodes(self._homes.region)
        transactions = merge({}, *(part.transactions for part in parts))
        complete = not replies.failures and 2 * len({self._coordination.node, *neighbours} & {*members}) > len(members)
        return States(sorted({each for part in parts for each in part.states}), dict(transactions), complete)

    async def _own(self, asked: Ahead) -> States:
        # From now on this node acknowledges no write of the former owner.
        self._homes.accept(asked.move)
        after = dict.fromkeys(self._store.applied, 0) | asked.positions
        wanted = self._keys_of(asked.move, await trio.to_thread.run_sync(self._updated, asked))
        found = [
            (key, self._store.key_state(_USER_SPACE + key))
            for key in wanted
            if not covers(after, key_positions(self._store, key)[0])
        ]
        return States(found, self._store.transaction_positions([state for _, state in found]) if found else {})

    def _updated(self, asked: Ahead) -> list[bytes]:
        after = dict.fromkeys(self._store.applied, 0) | asked.positions
        keys = logged_keys(self._store, after, asked.since)
        start, found = (b"", []) if keys is None else (None, keys)
        while start is not None:
            keys, start = updated_keys(self._store, after, b"\1", 0, start)
            found += keys
        return found
