"""The search commands of a node that has an index. Importing this module loads the libraries."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from everwrite.server.search.indexing.indexes import Indexes
from everwrite.server.search.serving.catalog import CatalogCommand
from everwrite.server.search.serving.routing import Outcome, Router
from everwrite.server.search.serving.shard import Shard

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.indexing.checkpoints import Checkpoints
    from everwrite.server.search.serving.host import SearchHost
    from everwrite.server.search.serving.scheduler import Scheduler

__all__ = ["Commands"]

_CATALOG: Final = {
    b"ft.create": CatalogCommand.create,
    b"ft.alter": CatalogCommand.alter,
    b"ft.dropindex": CatalogCommand.drop,
    b"ft.aliasadd": CatalogCommand.add_alias,
    b"ft.aliasupdate": CatalogCommand.update_alias,
    b"ft.aliasdel": CatalogCommand.delete_alias,
}


class Commands:
    """Passes each command to a `CatalogCommand` or to the `Router`."""

    def __init__(self, host: SearchHost, scheduler: Scheduler, checkpoints: Checkpoints) -> None:
        self._host = host
        self.indexes = Indexes(host.store, lambda: host.frontend.key_map, host.index_bytes, checkpoints=checkpoints)
        shard = Shard(
            self.indexes, host.residency, lambda: host.directory.users, lambda: host.coordination.partition_bits
        )
        self._router = Router(host, shard, scheduler)
        self.cursors = self._router.cursors

    def begin(self, client: Client, command: list[bytes]) -> Outcome:
        """Begin any search command. It and its task raise `CommandError` and `EverwriteError`."""
        if (run := _CATALOG.get(verb := command[0].lower())) is not None:
            return partial(run, CatalogCommand(self._host, self._router, client, client.database, client.user, command))
        if verb == b"ft.cursor":
            return partial(self.cursors.use, client, command)
        return self._router.serve(client, command) if verb == b"ew.query" else self._router.read(client, command)
