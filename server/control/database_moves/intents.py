"""The order behind a paused instance, so that its move can go on without its coordinator."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.control.database_moves.messages import Transfer

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Intent", "Intents"]


class Intent(msgspec.Struct, array_like=True, frozen=True):
    """The node `node` of `region` carries out `order`, while the instance is paused at one of the times `sealed_ms`."""

    order: Transfer
    region: str
    node: str
    sealed_ms: tuple[int, ...]


class Intents:
    """The system entries `transfer/NUMBER/REGION`, at the node `place`. `written()` has them replicated."""

    def __init__(self, store: Database, place: tuple[str, str], written: Callable[[], object]) -> None:
        self.place, self._store, self._written = place, store, written

    def record(self, order: Transfer, before: Instance, paused: Instance) -> None:
        """Call this before `paused` replaces `before`. Raises `StorageError`."""
        intent = Intent(order, *self.place, tuple(each.sealed_ms for each in (before, paused) if each.moving))
        self._store.system_set(_name(paused), msgspec.msgpack.encode(intent))
        self._store.commit()
        self._written()

    def of(self, instance: Instance) -> Intent | None:
        """The intent behind an instance's pause; None if it is not paused, or by a release that records none."""
        stored = self._store.system_get(_name(instance)) if instance.moving else None
        intent = msgspec.msgpack.decode(stored, type=Intent) if stored else None
        return intent if intent and instance.sealed_ms in intent.sealed_ms else None


def _name(instance: Instance) -> bytes:
    return f"transfer/{instance.number}/{instance.region}".encode()
