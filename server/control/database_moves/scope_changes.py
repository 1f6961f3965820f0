"""Changes of scope as long operations. The system entry `scope-change` has the request, so that it survives a crash."""

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import ConfigError, EverwriteError, ReadOnlyError, VersionError
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Proposal, Wish, refused
from everwrite.server.control.operations.resumption import INTENT_MS_MAX, Place, Resumption
from everwrite.server.control.operations.runner import LongOperation, Runner
from everwrite.server.requests.homes.regional_databases import RegionalDatabases, scope_paths

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["ScopeChanges"]

logger = logging.getLogger("everwrite.config")

STEP_SECONDS: Final = 1.0
RETRY_SECONDS_MAX: Final = 10.0
_ENTRY: Final = b"scope-change"
_PHASES: Final = "fence", "decide", "confirm"


class _Intent(msgspec.Struct, array_like=True, frozen=True):
    """A pending change: `wish` changes the scopes `paths` of `version`. Once it `is_fenced`, nodes may vote on it."""

    wish: Wish
    version: int
    paths: str
    coordinator: Place
    is_fenced: bool = False


class ScopeChanges(Runner):
    """Runs changes of scope. `place` and `living` are those of `Resumption`. `written()` starts replication."""

    kind = "scope"

    def __init__(
        self,
        store: Database,
        configuration: ConfigAgent,
        databases: RegionalDatabases,
        place: Place,
        living: Callable[[], Collection[str]],
        written: Callable[[], object],
    ) -> None:
        self._store, self._configuration, self._databases = store, configuration, databases
        self._place, self._written = place, written
        self._resumption = Resumption(place, living, self._resume, RETRY_SECONDS_MAX)
        self._running: _Intent | None = None
        self._resumed: Wish | None = None
        self._is_cancelled = False

    async def prepare(self, proposal: Proposal) -> None:
        """Fence the keys that a change of scope abandons. Raises `ConfigError` or `Unavailable` to refuse it."""
        if not (paths := scope_paths(proposal.before, proposal.after)):
            return
        cancelled = ConfigError(f"{paths} was not changed: an operator cancelled the change")
        # A cancellation may have arrived while the resumed request was being planned.
        if proposal.wish is self._resumed and self._pending() is None:
            raise cancelled
        intent = _Intent(proposal.wish, self._configuration.document.version, paths, self._place)
        proposal.attempt.enter_context(self._recorded(intent))
        await self._databases.check(proposal.before, proposal.after)
        if self._is_cancelled:
            await self._databases.release(proposal.before, proposal.after)
            raise cancelled
        self._running = replace(intent, is_fenced=True)
        self._record(self._running)

    @contextmanager
    def _recorded(self, intent: _Intent) -> Iterator[None]:
        """Store the request during an attempt. It stays stored only if no operator learns the outcome."""
        self._record(intent)
        self._running, self._is_cancelled = intent, False
        try:
            yield
        except EverwriteError:
            if intent.wish is not self._resumed:
                self._record(None)
            raise
        else:
            self._record(None)
        finally:
            self._running = None

    async def step(self, _nursery: trio.Nursery) -> float | None:
        """Resume an interrupted change."""
        intent = None if self._running else self._pending()
        await self._resumption.step({intent.version: intent.coordinator} if intent else {})
        return STEP_SECONDS if intent else None

    def operations(self) -> Iterator[LongOperation]:
        """The change that is running or was interrupted."""
        if intent := self._running or self._pending():
            done = intent.is_fenced + (intent.version != self._configuration.document.version)
            waiting_for = self._resumption.waiting_for(intent.version, intent.coordinator)
            yield LongOperation(
                self.kind, intent.paths, _PHASES[done], done, len(_PHASES),
                waiting_for | dict.fromkeys(self._databases.awaited_regions, "yet to answer"),
                "the vote may have begun: use `everwrite config rollback` afterwards" if intent.is_fenced else None,
            )  # fmt: skip

    async def cancel(self, _name: str) -> None:
        """Drop the request. The fences of an interrupted change lapse by themselves."""
        if (intent := self._running or self._pending()) is None or intent.is_fenced:
            raise ConfigError("the vote on the change has already begun: see `everwrite config history`")
        self._is_cancelled = True
        self._record(None)

    async def _resume(self, version: int) -> None:
        found = await self._databases.survey()
        if found.silent:
            raise refused(f"every node must confirm a change of scope, but {found.silent[0]} is unreachable")
        # Any node may have logged a cancellation.
        if (await self._databases.survey_logs([self._place[0]], found.applied)).behind:
            raise refused("this region is catching up")
        if (intent := self._pending()) is None or intent.version != version or self._running:
            return
        self._resumed = replace(intent.wish, expected=version)
        try:
            await self._configuration.change(self._resumed)
        except (ConfigError, VersionError) as error:
            logger.warning("the interrupted change of %s has ended: %s [event=scope_unchanged]", intent.paths, error)
            if self._pending() and not self._running:
                self._record(None)

    def _pending(self) -> _Intent | None:
        """The stored request, unless it has expired or the configuration has changed since."""
        _, timestamp, stored = self._store.system_write(_ENTRY) or (0, 0, b"")
        if not stored or self._store.now_ms() - (timestamp >> 16) > INTENT_MS_MAX:
            return None
        intent = msgspec.msgpack.decode(stored, type=_Intent)
        return intent if intent.version == self._configuration.document.version else None

    def _record(self, intent: _Intent | None) -> None:
        # A full disk must not keep the settings from changing.
        with suppress(ReadOnlyError):
            self._store.system_set(_ENTRY, b"" if intent is None else msgspec.msgpack.encode(intent))
            self._store.commit()
            self._written()
