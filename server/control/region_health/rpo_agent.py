"""Finding out what had not left regions that have ended: the shell of rpo.py.

Does nothing, and looks at nothing, while all regions are well. What is known is in the file `missed` of the node's
folder, so that a restart forgets none of it.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.errors import EverwriteError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.server.common.placement.file import RingFile
from everwrite.server.control.region_health.rpo import Account, Missed, Phase
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.messages import Batch, Message, Relayed
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.receiver import Receiver
    from everwrite.server.replication.protocol.sender import Sender

__all__ = ["MissedAgent"]

logger = logging.getLogger("everwrite.health")

LOOK_SECONDS: Final = 0.5


class MissedAgent:
    """Finds the writes that a failed region had not replicated.

    `handlers` get every message of other nodes first, and this one is among them while a region is away. `hears` tells
    whether anybody hears a region (None: it was given up), `positions` asks how far its nodes' logs go (None: too few
    have answered), and `complete` is called when all has come.
    """

    def __init__(
        self,
        store: Database,
        folder: Path,
        *,
        handlers: list[Callable[[float, Receiver | Sender, Message], bool]],
        hears: Callable[[str], bool | None],
        positions: Callable[[str], Awaitable[Mapping[int, int] | None]],
        complete: Callable[[Missed], object],
    ) -> None:
        self._past: Counter[str] = Counter()  # of accounts that others have followed
        self._store = store
        self._file = RingFile(folder, "missed")
        self._handlers = handlers
        self._hears = hears
        self._positions = positions
        self._complete = complete
        self._accounts = {missed.region: Account(missed, self._applied) for missed in self._load()}
        self._saved = self._encoded()
        self._begun = trio.Event()
        self._saving = trio.Lock()
        for account in self._open():
            # What has come of it since the file was written.
            if account.reached(store.applied) and account.missed.phase is Phase.ARRIVING:
                account.missed.exact = False

    def begin(self, region: str) -> None:
        """A region has ended: remember how far its logs are here."""
        now_ms, account = self._store.now_ms(), self._accounts.get(region)
        if account is not None and account.missed.is_open:
            account.ended_again(now_ms)
        else:
            names = origin_names(self._store)
            if account is not None:
                self._past[region] += account.missed.count
            stores = frozenset(origin >> 16 for origin, name in names.items() if name[0] == region)
            positions = {origin: stamp for origin, stamp in self._store.applied.items() if origin >> 16 in stores}
            self._accounts[region] = Account(Missed(region, now_ms, stores, positions), self._applied)
        self._listen()
        self._begun.set()

    def _applied(self) -> Mapping[int, int]:
        return self._store.applied

    def _open(self) -> list[Account]:
        return [account for account in self._accounts.values() if account.missed.is_open]

    def _listen(self) -> None:
        """Look at what others send, if that is of interest."""
        if self._handle in self._handlers:
            self._handlers.remove(self._handle)
        if self._open():
            self._handlers.insert(0, self._handle)

    def _handle(self, now: float, _link: Receiver | Sender, message: Message) -> bool:
        if isinstance(message, Batch | Relayed):
            for account in self._open():
                account.take(now, message.data)
        return False

    async def run(self) -> None:
        """Follow the regions that have ended, until cancelled."""
        self._listen()
        while True:
            if not (following := self._open()):
                self._begun = trio.Event()
                await self._begun.wait()
            for account in following:
                await self._follow(account)
            async with self._saving:
                if (encoded := self._encoded()) != self._saved:
                    self._saved = encoded
                    await trio.to_thread.run_sync(partial(self._save, encoded))
            await trio.sleep(LOOK_SECONDS)

    async def _follow(self, account: Account) -> None:
        missed = account.missed
        heard = self._hears(missed.region)
        if heard is None:
            missed.phase = Phase.GIVEN_UP
        account.look(trio.current_time(), heard=heard is True)
        if account.waits_for_word and (told := await self._positions(missed.region)) is not None:
            account.told(told)
        if account.is_complete():
            self._complete(missed)
        self._listen()

    @property
    def counts(self) -> Mapping[str, int]:
        """By region, how many writes had not left one when it ended."""
        return self._past + Counter({region: account.missed.count for region, account in self._accounts.items()})

    # -- what is kept, and shown ------------------------------------------------------------------

    async def forget(self, chosen: Callable[[bytes], bool]) -> None:
        """Remove the names of some keys, also from the file. Raises StorageError."""
        for account in self._accounts.values():
            account.forget(chosen)
        if self._accounts:
            async with self._saving:
                await trio.to_thread.run_sync(partial(self._file.save, self._encoded()))

    def _load(self) -> list[Missed]:
        with suppress(StorageError, msgspec.DecodeError):
            # A file without a header is newer than any mirror.
            found = msgspec.msgpack.decode(plain := PosixFiles().read_file(self._file.path), type=list[Missed])
            self._save(plain)
            return found
        try:
            saved = self._file.load()
            return [] if saved is None else msgspec.msgpack.decode(saved, type=list[Missed])
        except (EverwriteError, msgspec.DecodeError) as error:
            logger.error("%s is unreadable, and is recreated: %s [event=missed_unreadable]", self._file.path, error)
            self._save(msgspec.msgpack.encode([]))
            return []

    def _encoded(self) -> bytes:
        return msgspec.msgpack.encode([account.missed for account in self._accounts.values()])

    def _save(self, encoded: bytes) -> None:
        try:
            self._file.save(encoded)
        except OSError as error:
            logger.error("%s can't be written: %s [event=missed_unwritten]", self._file.path, error)

    def shown(self) -> list[dict[str, Any]]:
        """Of each region that has ended what had not left it, as /v1/regions/missed shows it."""
        names = origin_names(self._store)
        return [
            {
                "region": missed.region,
                "ended_ms": missed.ended_ms,
                "state": missed.phase.value,
                "writes": missed.count,
                "exact": missed.exact,
                "keys": [
                    {
                        "key": shown_bytes(write.key),
                        "at_ms": write.timestamp >> 16,
                        "node": names.get(write.origin, ("", f"{write.origin:016x}"))[1],
                    }
                    for write in missed.writes
                ],
            }
            for missed in (account.missed for _, account in sorted(self._accounts.items()))
        ]
