"""The configuration of all regions at a node that has no others."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from everwrite.api.database import Database
from everwrite.server.common.settings.global_config import Roll, voter
from everwrite.server.control.config_sync.config_agent import ConfigAgent
from everwrite.server.requests.rpc.rpc import Outcome

PLACE = "us-east", "us-east-0"


class Memory:
    """A `RingFile` whose disk is this object."""

    def __init__(self) -> None:
        self.data: bytes | None = None

    def load(self) -> bytes | None:
        return self.data

    def save(self, data: bytes) -> None:
        self.data = data


async def nobody(node: str, _kind: int, _payload: bytes, _seconds: float) -> Outcome:
    raise AssertionError(f"{node} was asked, and there is nobody else")


def alone(
    store: Database,
    storage: Memory | None = None,
    *,
    resolvers: Sequence[str] = (),
    written: Callable[[], object] = lambda: None,
) -> ConfigAgent:
    """Of a node that can have things its own way."""
    return ConfigAgent(
        store,
        storage or Memory(),
        place=PLACE,
        regions=dict,
        neighbours=list,
        stores=lambda: True,
        roll=lambda: Roll((voter(*PLACE, store.store_id),)),
        call=nobody,
        written=written,
        resolvers=resolvers,
    )
