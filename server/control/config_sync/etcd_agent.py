"""The configuration of all regions at a node where etcd decides: the shell of etcd_view.py.

A node follows etcd by a watch, and is there for as long as it renews its lease. Whoever makes a change tells the others
by the log, too, as without etcd, and each keeps the last version on its disk, whatever becomes of etcd.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.api.database import Database
from everwrite.errors import ConfigError, ConnectionLostError, ServerError, UnreachableError, WriteTimeout
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.global_config import Document, Letter
from everwrite.server.control.config_sync.config_agent import CHANGE_SECONDS, TICK_SECONDS, ConfigAgent, refused
from everwrite.server.control.config_sync.etcd_view import EtcdView, Finds, Member, grounded, put
from everwrite.server.control.region_health.health import State

if TYPE_CHECKING:
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.control.config_sync.etcd_client import EtcdClient
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["EtcdAgent"]

logger = logging.getLogger("everwrite.config")

# Before the next try, when etcd is away, and to end the lease when the node stops.
PAUSE_SECONDS: Final = 0.5
LEAVE_SECONDS: Final = 1.0
# For a change to begin: half of what it may take.
LOOK_SECONDS: Final = 5.0
_TROUBLE: Final = (UnreachableError, ConnectionLostError, ServerError, ConfigError)


class EtcdAgent(ConfigAgent):
    """A `ConfigAgent` whose decisions etcd makes. `prefix` begins the cluster's keys, and ends with a slash. A silent
    node counts as present for `lease_seconds`. `left_out` has the expelled regions."""

    def __init__(
        self,
        store: Database,
        storage: RingFile,
        *,
        etcd: EtcdClient,
        prefix: str,
        lease_seconds: int,
        left_out: Callable[[], Collection[str]],
        **others: Any,
    ) -> None:
        super().__init__(store, storage, **others)
        self._etcd = etcd
        self._seconds = lease_seconds
        self._left_out = left_out
        self._view = EtcdView(prefix)
        self._lease = 0
        self._stirred = trio.Event()
        self._trouble = ""
        # How this node finds the regions.
        self._states: Callable[[], Mapping[str, State]] = dict

    def followed_by(
        self, policies: Policies, coordination: Coordination, health: HealthAgent, membership: Membership
    ) -> None:
        """See `ConfigAgent`; a region that is unhealthy doesn't lead."""
        super().followed_by(policies, coordination, health, membership)
        self._states = health.health.states

    def _check_votes(self) -> None:
        """Nothing hangs on votes here."""

    async def run(self) -> None:
        """Follow what is decided, and take part in the leadership, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow)
                nursery.start_soon(self._stay)
                await super().run()
        finally:
            # Others needn't wait for the end of the lease then.
            with trio.move_on_after(LEAVE_SECONDS, shield=True):
                with suppress(*_TROUBLE):
                    if self._lease:
                        await self._etcd.call("lease/revoke", {"ID": str(self._lease)})
                await self._etcd.close()

    # -- what etcd says ---------------------------------------------------------------------------

    async def _follow(self) -> None:
        while True:
            with self._noting():
                # Whatever has happened to a watch, or to what it would go on from, this is right again.
                await self._read(anew=True)
                await self._etcd.watch(self._view.watch(), self._take)
            await trio.sleep(PAUSE_SECONDS)

    async def _read(self, *, anew: bool = False) -> None:
        self._see(self._view.read(await self._etcd.call("kv/range", self._view.keys())), anew=anew)

    def _take(self, result: Any) -> bool:
        if "canceled" in result:
            # What it was to begin with is compacted, or the member has lost the others.
            return False
        if "events" in result:
            self._see(self._view.after(result))
        return True

    def _see(self, view: EtcdView, *, anew: bool = False) -> None:
        """Go by a view. An older one is of answers that have crossed on the way, unless it was read `anew`: the watch
        goes on from there, and etcd may have been emptied."""
        if view.revision < self._view.revision and not anew:
            return
        if view.fault and view.fault != self._view.fault:
            logger.error("%s [event=config_damaged]", self._damage(view))
        self._answered()
        self._view = view
        self._council.learn(view.document)
        self._stirred.set()
        self._stirred = trio.Event()

    def _adopted(self, document: Document, chosen: bool) -> None:
        super()._adopted(document, chosen)
        if not chosen:
            # Its log may get it only later, and neither etcd nor the others need be there after a restart.
            self._council.keep()

    def _damage(self, view: EtcdView) -> str:
        return f"what etcd has as {view.prefix}document is not a valid configuration: {view.fault}"

    @contextmanager
    def _noting(self) -> Iterator[None]:
        """Log once that etcd is away; `_answered` says that it is back."""
        try:
            yield
        except _TROUBLE as error:
            if not self._trouble:
                logger.warning(
                    "%s; the current settings stay in effect, and cannot be changed [event=etcd_away]", error
                )
            self._trouble = str(error)

    def _answered(self) -> None:
        if self._trouble:
            logger.info("etcd answers again [event=etcd_back]")
            self._trouble = ""

    # -- who leads --------------------------------------------------------------------------------

    async def _stay(self) -> None:
        """Be there for the others, and lead when it's this node's turn."""
        while True:
            stirred = self._stirred
            if self._stores():
                with self._noting():
                    await self._renew()
                    await self._take_leadership()
            with trio.move_on_after(self._seconds / 3):
                await stirred.wait()

    async def _renew(self) -> None:
        if self._lease:
            answer = await self._etcd.call("lease/keepalive", {"ID": str(self._lease)})
            if "TTL" not in answer["result"]:
                self._lease = 0
        if not self._lease:
            self._lease = int((await self._etcd.call("lease/grant", {"TTL": str(self._seconds)}))["ID"])
        unhealthy = sorted(region for region, state in self._states().items() if state is State.UNHEALTHY)
        finds = Finds(tuple(unhealthy), tuple(sorted(self._left_out())))
        member = Member(self._region, self._node, self._lease, finds)
        if member not in self._view.members:
            key = f"{self._view.prefix}nodes/{member.place}"
            await self._etcd.call("kv/put", put(key, msgspec.json.encode(finds), self._lease))
        # A watch says nothing for as long as nothing changes.
        self._answered()

    async def _take_leadership(self) -> None:
        """Take the leadership if it falls to this node, and give etcd what it lacks."""
        view, known = self._view, self.document
        heir = view.heir(known.leader)
        if heir is None or heir.lease != self._lease or view.fault:
            return
        if view.leader != heir or view.document != known:
            await self._commit(view, self._led_by(heir, known), heir)

    def _led_by(self, member: Member, known: Document) -> Document:
        if not known.epoch:
            return Document.first(self._store.now_ms(), self._store.store_id, member.region, ())
        after = known if known.leader == member.region else known.led_by(member.region)
        return grounded(after, known, self._view.document)

    # -- how it is decided ------------------------------------------------------------------------

    async def _commit(self, view: EtcdView, after: Document, leader: Member | None) -> bool:
        """Have a document hold unless something has changed since the view; whether it does."""
        done, found = view.committed(await self._etcd.call("kv/txn", view.commit(after, leader)))
        if done:
            self._council.impose(after)
        self._see(found)
        return done

    def problem(self) -> str:
        """Why etcd takes no changes; empty if it does."""
        return f"etcd's document is invalid: {self._view.fault}" if self._view.fault else self._trouble

    def _changeable(self) -> bool:
        return self._view.revision > 0 and not self._trouble and not self._view.fault

    async def _prepare(self, deadline: float) -> None:
        with trio.move_on_after(LOOK_SECONDS):
            await self._await_leader(deadline)
            return
        raise refused(
            f"etcd hasn't answered within {LOOK_SECONDS:g} s; nothing was done, and the current settings stay in effect"
        )

    async def _await_leader(self, deadline: float) -> None:
        while True:
            try:
                await self._read()
                if self._view.fault:
                    raise refused(
                        f"{self._damage(self._view)}; nothing was done: repair it, or overwrite it with a node's "
                        "copy by `everwrite config lead REGION --force`"
                    )
                await self._take_leadership()
            except _TROUBLE as error:
                raise refused(f"{error}; nothing was done, and the current settings stay in effect") from None
            if self._view.leader is not None:
                return
            if trio.current_time() >= deadline:
                raise refused("no region leads at the moment; nothing was done: try again")
            await trio.sleep(TICK_SECONDS)

    def _candidates(self) -> Collection[str]:
        return self._view.fit()

    def _member(self, region: str) -> Member | None:
        """A node of a region that can hold the leadership."""
        return next((each for each in self._view.members if each.region == region), None)

    async def _force(self, leader: str) -> None:
        """Have a region lead, and etcd have what this node knows, whatever is there."""
        deadline = trio.current_time() + CHANGE_SECONDS
        try:
            await self._read()
            while True:
                member = self._member(leader)
                if member is None:
                    known = sorted({each.region for each in self._view.members})
                    raise ConfigError(f"{leader} can't lead: the regions registered in etcd are {', '.join(known)}")
                if await self._commit(self._view, self._led_by(member, self.document), member):
                    return
                if trio.current_time() >= deadline:
                    raise refused("concurrent changes kept conflicting; nothing was done: try again")
        except (UnreachableError, ConnectionLostError, ServerError) as error:
            raise refused(f"{error}; this also needs etcd") from None

    async def _settle(self, after: Document, deadline: float) -> None:
        view = self._view
        leader = self._member(after.leader) if after.leader != self.document.leader else None
        after = grounded(after, self.document, view.document)
        sent = False
        while True:
            # The same again can't be done twice: it follows what it was made for, once.
            try:
                await self._commit(view, after, leader)
                return
            except _TROUBLE as error:
                sent |= isinstance(error, ConnectionLostError)
                if not sent:
                    raise refused(f"{error}; nothing was done") from None
                if trio.current_time() >= deadline:
                    raise WriteTimeout.counted(
                        f"{error}: `everwrite config history` will show whether the change was made"
                    ) from None
            await trio.sleep(TICK_SECONDS)

    async def _keep_voters(self) -> None:
        """Nobody votes."""

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Take a wish, as without etcd, or what a node has sent that still votes; it gets no vote."""
        letter = self._letter(payload)
        if letter is None:
            return await super().serve(payload, seconds)
        self._council.learn(letter.document)
        return b"\x01"

    @staticmethod
    def _letter(payload: bytes) -> Letter | None:
        with suppress(msgspec.MsgspecError):
            return msgspec.msgpack.decode(payload, type=Letter)
        return None
