"""The file `erased`: how far this data directory has come with each erasure.

The marks in the log cannot say that. A directory that returns from an earlier copy gets them back from its peers,
without having done the work.
"""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from everwrite.errors import CorruptionError, StorageError
from everwrite.server.commands.handlers.internal.erasures import Erasure, Order, Stage, orders_in
from everwrite.server.common.placement.file import RingFile
from everwrite.server.replication.protocol.reports import known_stores

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["LocalStages"]


class _Content(msgspec.Struct):
    stages: dict[str, int] = {}  # by erasure id
    new_at_ms: int = 0  # the last start at which the store was new


class LocalStages:
    """Create it before replication starts.

    `is_new`: the store has no keys, and has never had data of another node.
    """

    def __init__(self, store: Database) -> None:
        self._store, self._file = store, RingFile(Path(store.path), "erased", store.files)
        self.is_new = False
        self._content = _Content()
        # The healer reports damage, and a later save includes these changes.
        with suppress(StorageError):
            self._start()

    def _start(self) -> None:
        saved = None
        with suppress(CorruptionError):
            saved = self._file.load()
        if saved is not None:
            self._content = msgspec.msgpack.decode(saved, type=_Content)
        else:
            # Releases before 0.6 have no file. Nothing has arrived yet, so the marks are the directory's own.
            for order in orders_in(self._store, repeats=True):
                if not order.dry_run:
                    self._content.stages[order.id] = self._expected(Erasure(self._store, order.id))
        self.is_new = {*known_stores(self._store)} <= {self._store.store_id} and not self._store.key_count()
        if self.is_new:
            self._content.new_at_ms = self._store.now_ms()
        if self.is_new or saved is None:
            self._save()

    def reached(self, order: Order) -> int:
        """The last stage that this directory has finished."""
        return self._content.stages.get(order.id, 0)

    def record(self, order: Order, stage: Stage) -> None:
        """Durably note a finished stage, ahead of its mark. Raises StorageError."""
        if not order.dry_run and stage > self.reached(order):
            self._content.stages[order.id] = int(stage)
            self._save()

    def is_behind(self, order: Order) -> bool:
        """Whether the marks claim work that this directory has not done."""
        return not order.dry_run and self.reached(order) < self._expected(Erasure(self._store, order.id))

    def is_newer_than(self, order: Order) -> bool:
        """Whether the directory has got its data only after the erasure, and so has none of the keys."""
        has_taken_part = Erasure(self._store, order.id).own_stage() > 0
        return not has_taken_part and (self.is_new or order.at_ms < self._content.new_at_ms)

    def _expected(self, erasure: Erasure) -> int:
        if erasure.marks(Stage.COMPLETE):
            return int(Stage.SHREDDED)
        # After the first purge no node deletes anything.
        return int(max(erasure.own_stage(), Stage.CLEAN if erasure.marks(Stage.PURGED) else 0))

    def _save(self) -> None:
        self._file.save(msgspec.msgpack.encode(self._content))
