"""The coverage of a node's store, and the commands by which tools ask a node for a region's coverage and disks."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

import msgspec
import trio

from everwrite.errors import EverwriteError
from everwrite.server.commands.resp.arguments import LATER
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.settings.coverage import Coverage, Origins, scopes_in
from everwrite.server.replication.protocol.identity.expulsions import expelled_stores
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.requests.rpc.error_replies import error_reply

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.global_settings import Settings
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.admin.host import Handlers

__all__ = ["json_commands", "node_coverage"]


def node_coverage(store: Database, membership: Membership, settings: Settings, *, is_loading: bool) -> Coverage:
    """What a node holds of its partitions now. It does not ask which regions are lagging. Raises `StorageError`."""
    residency, names, positions = membership.residency, origin_names(store), dict[str, int]()
    origins: Origins = {}
    for origin, timestamp in store.applied.items():
        if name := names.get(origin):
            positions[name[0]] = max(positions.get(name[0], 0), timestamp >> 16)
            origins.setdefault(name[0], {})[origin] = timestamp, timestamp
    rules, regions = residency.plan.serving, {residency.region, *membership.regions()} - {*membership.left_out}
    expelled = {each.region for each in expelled_stores(store).values()} - regions
    # Filtered logs advance a new store's vector past writes that only its survey brings.
    unfilled = is_loading or residency.own.surveys or bool(residency.missing - excluded(rules, residency.region))
    return Coverage(
        residency.region, tuple(sorted(regions)), tuple(sorted(expelled)), scopes_in(settings), rules, positions,
        unfilled=unfilled, origins=origins,
    )  # fmt: skip


def json_commands(frontend: Frontend, answers: Mapping[str, Callable[[], Awaitable[object]]]) -> Handlers:
    """The handlers of commands without arguments, which reply with the JSON of the `answers` by their names."""

    async def answer(client_id: int, result: Callable[[], Awaitable[object]]) -> None:
        try:
            reply = encode(msgspec.json.encode(await result()))
        except EverwriteError as error:
            reply = error_reply(error, writes=False)
        frontend.reply(client_id, reply)

    def start(result: Callable[[], Awaitable[object]], client: Client, _args: list[bytes]) -> object:
        client.limit_seconds = 0  # the requests to the nodes have their own
        trio.lowlevel.spawn_system_task(answer, client.id, result)
        return LATER

    return {name: partial(start, result) for name, result in answers.items()}
