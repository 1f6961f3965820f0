"""The configuration of all regions at one node: the shell of global_config.py.

Takes wishes, has the region that leads carry them out, moves votes between nodes, finds in the log what others have
chosen, and has whatever goes by a setting do so. What it has chosen among the nodes, etcd_agent.py has etcd decide.
"""

import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import (
    ConfigError,
    EverwriteError,
    ReadOnlyError,
    Unavailable,
    VersionError,
    WriteTimeout,
)
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.global_config import (
    WITNESS_NODE,
    Council,
    Document,
    Letter,
    Roll,
    is_quorum,
    is_witness,
    region_of,
    voter,
)
from everwrite.server.common.settings.global_settings import (
    Settings,
    Value,
    check,
    is_setting,
    levels_in,
    max_ages_in,
    policies_in,
    priorities_in,
    switched_on,
    topology_in,
)
from everwrite.server.common.settings.instance_settings import with_instances_of
from everwrite.server.common.settings.policies import Policies
from everwrite.server.common.settings.ring_settings import ordered, with_rings_of
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.wire.request_kinds import CONFIG
from everwrite.server.requests.rpc.rpc import InTurn, Outcome, Request, call_peers
from everwrite.server.requests.rpc.witness_link import WitnessLink

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.quorum.coordinator import Coordination
from everwrite.server.common.util.cadence import next_poll

__all__ = ["ConfigAgent", "Proposal", "Wish", "newest_in", "refused"]

logger = logging.getLogger("everwrite.config")

_ENTRIES: Final = b"config/"
_VOTED: Final = b"voted/"
_VOTED_EPOCH: Final = b"voted-epoch/"
LOOK_SECONDS: Final = 0.5
# For a change to be chosen, and for a letter to get there.
CHANGE_SECONDS: Final = 10.0
FIRST_SECONDS: Final = 3.0
LETTER_SECONDS: Final = 2.0
TICK_SECONDS: Final = 0.05
# Who can't reach the region that leads may yet have to hear that another one does.
NEWS_SECONDS: Final = 1.0
# How often who leads looks whether others are to vote, and after how long a document is written down that only letters
# have brought: who had it chosen has done so, unless it died.
VOTERS_SECONDS: Final = 5.0
LOOKS_A_TURN: Final = 3
UNWRITTEN_SECONDS: Final = 3.0


class Wish(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=2):
    """What shall be: `changes` by path (None: taken out), in `settings` (None: in those that hold).

    `version`: go back to the settings of that one. `leader`: have that region lead. `expected`: only if that is the
    version that holds. `relayed`: by a node without data, which has no links with other regions. `forced`: nobody has
    to agree that it leads. `cautious`: the planner's forceable refusals apply too.
    """

    changes: dict[str, Value | None] = {}
    settings: dict[str, Value] | None = None
    version: int | None = None
    leader: str = ""
    expected: int | None = None
    relayed: bool = False
    forced: bool = False
    cautious: bool = False


class Proposal(NamedTuple):
    """A change of the settings before the vote on it. `change` is what the planner has yet to check, if anything.

    The contexts in `attempt` end with the outcome of this vote.
    """

    wish: Wish
    before: Settings
    after: Settings
    change: Change | None
    attempt: ExitStack


class _Answer(msgspec.Struct, array_like=True, frozen=True):
    """To a wish: the document that came of it, or an error of this name."""

    document: Document
    error: str = ""
    text: str = ""


_decoder: Final = msgspec.msgpack.Decoder(Letter | Wish)
_encode: Final = msgspec.msgpack.Encoder().encode


def newest_in(store: Database) -> Document:
    """The newest document in a store's log."""
    newest = Document()
    for _, entry in store.system_items(_ENTRIES):
        # What a later release has written can't be gone by.
        with suppress(msgspec.MsgspecError):
            newest = max(newest, msgspec.msgpack.decode(entry, type=Document), key=lambda each: each.order)
    return newest


class ConfigAgent:
    """Keeps this node's copy of the configuration, and votes on changes.

    `regions` gives the other regions with their nodes that can be reached, `neighbours` the nodes of this one with data
    that can be, `roll` who may vote; `call` has a node do something. `written` is called after something was written.
    `resolvers`: the handlers that this node may run. `rings()` gives the known rings, and the expelled regions.
    Neither `regions` nor `roll` includes the `witness`.
    """

    def __init__(
        self,
        store: Database,
        storage: RingFile,
        *,
        place: tuple[str, str],
        regions: Callable[[], Mapping[str, Sequence[str]]],
        neighbours: Callable[[], Sequence[str]],
        stores: Callable[[], bool],
        roll: Callable[[], Roll],
        call: Callable[[str, int, bytes, float], Any],
        written: Callable[[], object],
        resolvers: Sequence[str] = (),
        rings: Callable[[], tuple[Mapping[str, Ring], Collection[str]]] = lambda: ({}, ()),
        lacks_votes: Callable[[], bool] = bool,
        witness: WitnessLink | None = None,
    ) -> None:
        # What is told of settings that hold now, when they are others.
        self.followers: list[Callable[[Settings], object]] = []
        # Awaited in order before a change, which they may refuse by raising.
        self.before_change: list[Callable[[Proposal], Awaitable[None]]] = []
        # Awaited after it, with the old and the new settings.
        self.after_change: list[Callable[[Settings, Settings], Awaitable[None]]] = []
        self._resolvers, self.rings = resolvers, rings
        self._store = store
        self._region, self._node = place
        self._regions = regions
        self._neighbours = neighbours
        self._stores = stores
        self._data_roll, self._witness = roll, witness or WitnessLink()
        self._call = call
        self._written = written
        self._nursery: trio.Nursery | None = None
        self._changed = trio.Event()
        self._turn = trio.Lock()
        self._looks = 0  # of `_keep_voters`, since another node last took part in a ballot
        self._unwritten_since: float | None = None
        self._me = voter(*place, store.store_id)
        self._storage = storage
        self._council = Council(
            self._me, storage.load(), self._save, self._send, self._adopted, roll, random.Random(), store.origin,
            lacks_votes,
        )  # fmt: skip
        if self._council.saves is None:
            self._council.saves = self._logged_votes()
        self._council.learn(newest_in(store))
        self._check_votes()

    @property
    def document(self) -> Document:
        """What this node goes by."""
        return self._council.document

    def learn(self, document: Document) -> None:
        """Adopt a document that another node goes by, if it is newer."""
        self._council.learn(document)

    def statistics(self) -> dict[str, int]:
        """Which version holds, and whether this node reaches who decides on the next one."""
        return {"configuration": self.document.version, "configuration_changeable": self._changeable()}

    def problem(self) -> str:
        """Why no change can succeed with all nodes up, or after one failure that it should survive; else empty."""
        lost = self._lost_quorum(self._former_voters())
        if not lost and (leader := self.document.leader) in self.rings()[1]:
            return f"its leader {leader} was expelled; run `everwrite config lead {self._region}`"
        return lost or self._outdated_voters()

    def followed_by(
        self, policies: Policies, coordination: Coordination, health: HealthAgent, membership: Membership
    ) -> None:
        """Have these parts of a node go by the settings, now and whenever these change."""

        def follow(settings: Settings) -> None:
            membership.config_voters = self._local_voters()
            policies.handlers = switched_on(settings, "resolvers")
            policies.follow(policies_in(settings))
            coordination.set_buckets(levels_in(settings))
            coordination.set_max_ages(max_ages_in(settings))
            coordination.shedding.set_priorities(priorities_in(settings))
            health.alerts.on = switched_on(settings, "alerts")
            membership.topology = topology_in(settings)

        self.followers.append(follow)
        follow(self.document.settings)

    # -- what holds -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Follow what is chosen, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._keep_voters)
            while True:
                self._look()
                await next_poll(LOOK_SECONDS)

    def _look(self) -> None:
        logged, now = newest_in(self._store), trio.current_time()
        self._council.learn(logged)
        self._check_votes()
        if logged.order >= self.document.order:
            self._unwritten_since = None
        elif self._unwritten_since is None:
            self._unwritten_since = now
        elif now - self._unwritten_since >= UNWRITTEN_SECONDS:
            self._write()

    def _save(self, votes: bytes) -> None:
        """Store votes before they are sent. Entries in the log, which peers return, reveal a rollback of the file."""
        # In this order, the log never counts votes that an intact file lacks, or whose epoch it lacks.
        self._storage.save(votes)
        # One for each incarnation, so that votes after a rollback do not hide the forgotten ones.
        origin, number = b"%016x" % self._store.origin, (self._council.saves or {})[self._store.origin]
        if self._store.system_get(_VOTED_EPOCH + origin) != (epoch := _encode(self._council.bound_epoch)):
            self._store.system_set(_VOTED_EPOCH + origin, epoch, wait=False)
        self._store.system_set(_VOTED + origin, _encode(number))
        self._written()

    def _check_votes(self) -> None:
        """Abstain from the epochs for which the log shows votes that the file lacks."""
        saves = self._council.saves or {}
        forgotten = {origin: number for origin, number in self._logged_votes().items() if number > saves.get(origin, 0)}
        if not forgotten:
            return
        self._council.learn(newest_in(self._store))
        # Release 0.5 has not logged the epoch.
        entries = [self._store.system_get(_VOTED_EPOCH + b"%016x" % origin) for origin in forgotten]
        epoch = max(msgspec.msgpack.decode(each, type=int) if each else self.document.epoch + 1 for each in entries)
        self._council.abstain(epoch, forgotten)
        if epoch > self.document.epoch:
            logger.warning(
                "a rollback of the data directory has lost votes on the configuration; the node abstains until epoch "
                "%d is decided. If no change succeeds, run `everwrite config lead REGION --force` [event=votes_lost]",
                epoch,
            )

    def _logged_votes(self) -> dict[int, int]:
        """How often each incarnation of this store has saved votes, as far as the log tells."""
        prefix = _VOTED + b"%012x" % self._store.store_id
        # Earlier releases have written one entry for all incarnations, without a number.
        return {
            int(name.removeprefix(_VOTED), 16): msgspec.msgpack.decode(entry, type=int)
            for name, entry in self._store.system_items(prefix)
            if name != prefix
        }

    def _adopted(self, document: Document, chosen: bool) -> None:
        if chosen:
            self._write()
        logger.info(
            "configuration %d is current, and %s is the leader [event=configured epoch=%d term=%d]",
            document.version, document.leader, document.epoch, document.term,
        )  # fmt: skip
        self._changed.set()
        self._changed = trio.Event()
        self._tell()

    def _write(self) -> None:
        # On a full disk others may write it, or this node does later.
        with suppress(ReadOnlyError):
            self._store.system_set(_ENTRIES + b"%012x" % self._store.store_id, _encode(self.document))
            self._store.commit()
            self._written()

    def _tell(self) -> None:
        for follower in self.followers:
            try:
                follower(self.document.settings)
            except Exception:
                # Of a later release's settings one may be what this one can't take.
                logger.exception("a component of the node cannot apply configuration %d", self.document.version)

    # -- wishes -----------------------------------------------------------------------------------

    async def change(self, wish: Wish) -> Document:
        """Have the region that leads do what is wished; the document that holds then.

        Raises `ConfigError` for what can't be, `VersionError` when another version holds than was expected, and
        `Unavailable` (nothing was done); and `WriteTimeout`, when the outcome is unknown.
        """
        begun = trio.current_time()
        deadline = begun + CHANGE_SECONDS
        while True:
            answer = await self._ask(wish, deadline)
            if answer is not None and answer.error != "moved":
                break
            now = trio.current_time()
            if answer is None and now >= begun + NEWS_SECONDS:
                raise refused(
                    f"{self.document.leader}, the leader, can't be reached; nothing was done: try again, or "
                    "choose another leader with `everwrite config lead REGION`"
                )
            if now >= deadline:
                raise refused("leadership is moving; nothing was done: try again")
            if answer is not None:
                self._council.learn(answer.document)
            await trio.sleep(TICK_SECONDS)
        self._council.learn(answer.document)
        if answer.error:
            raise _raised(answer)
        return answer.document

    async def _ask(self, wish: Wish, deadline: float) -> _Answer | None:
        """What a node says that can carry out a wish: this one, or one of the region that leads; None: there is none
        that can be asked."""
        leader = self.document.leader
        if self._stores() and (leader in ("", self._region) or wish.leader):
            return await self._answer(wish, deadline)
        here = not self._stores()
        nodes = self._neighbours() if here else self._regions().get(leader, ())
        request = Request(
            self._call, CONFIG, _encode(replace(wish, relayed=here)), msgspec.msgpack.Decoder(_Answer).decode
        )
        replies = await call_peers(request, InTurn(lambda: nodes, idempotent=False), deadline)
        if replies.first is not None:
            return replies.first
        if replies.maybe_executed:
            raise WriteTimeout.counted(
                f"{[*replies.failures][-1]} did not answer the change request: `everwrite config history` "
                "shows whether it was made"
            )
        if here:
            raise refused("no node with data can be reached in this region; nothing was done")
        return None

    async def _answer(self, wish: Wish, deadline: float) -> _Answer:
        try:
            if wish.relayed:
                return _Answer(await self.change(replace(wish, relayed=False)))
            done = await self._carry_out(wish, deadline)
        except EverwriteError as error:
            return _Answer(self.document, type(error).__name__, str(error))
        return _Answer(self.document, "" if done else "moved")

    async def _carry_out(self, wish: Wish, deadline: float) -> bool:
        """Do what is wished as the region that leads, or have another one lead; False: another one does by now."""
        async with self._turn:
            if wish.forced:
                await self._force(wish.leader)
                return True
            await self._prepare(deadline)
            while True:
                before = self.document
                if trio.current_time() >= deadline:
                    raise refused("concurrent changes kept conflicting; nothing was done: try again")
                if wish.expected is not None and wish.expected != before.version:
                    raise VersionError(
                        f"version {before.version} is current, not {wish.expected}; nothing was changed: review the "
                        "changes with `everwrite config diff`, and try again"
                    )
                if wish.leader:
                    if wish.leader not in (known := self._candidates()):
                        raise ConfigError(
                            f"{wish.leader} can't lead: the regions that can are {', '.join(sorted(known))}"
                        )
                    if before.leader == wish.leader:
                        return True
                    await self._settle(before.led_by(wish.leader), deadline)
                elif before.leader != self._region:
                    return False
                elif await self._attempt(wish, deadline):
                    return True

    async def _attempt(self, wish: Wish, deadline: float) -> bool:
        """Propose the requested settings once. Returns False if a concurrent change won."""
        before = self.document
        if (settings := self._wished(wish, before)) == before.settings:
            return True
        # A takeover or hand-back was planned as a whole, and must not be refused halfway.
        change = self.change_of(wish) if with_instances_of(before.settings, settings) == before.settings else None
        with ExitStack() as attempt:
            for check_change in self.before_change:
                await check_change(Proposal(wish, before.settings, settings, change, attempt))
            if self.document != before:
                return False
            after = before.with_settings(settings, self._store.now_ms(), f"{self._region}/{self._node}")
            await self._settle(after, deadline)
            if after.history[-1] not in self.document.history:
                return False
            for hook in self.after_change:
                await hook(before.settings, after.settings)
            return True

    def change_of(self, wish: Wish) -> Change:
        """What a wish would change in the current settings. Raises ConfigError."""
        settings = self._wished(wish, self.document)
        omitted = () if wish.settings is None else self.document.settings.keys() - {*settings, *wish.changes}
        return Change(settings, omitted, force=not wish.cautious)

    def _wished(self, wish: Wish, before: Document) -> dict[str, Value]:
        """The settings that shall hold. Raises ConfigError."""
        settings: Settings = before.settings if wish.settings is None else wish.settings
        if wish.version is not None:
            found = next((each for each in before.history if each.version == wish.version), None)
            if found is None:
                kept = f"{before.history[0].version} to {before.version}" if before.history else "none yet"
                raise ConfigError(f"there is no version {wish.version}: the retained versions are {kept}")
            # Who takes back a setting doesn't want a node back that was replaced since.
            settings = with_rings_of(found.settings, before.settings)
        settings = ordered(with_instances_of(settings, before.settings), wish.changes, before.settings, *self.rings())
        check(settings, before.settings, resolvers=self._resolvers)
        return settings

    # -- how it is decided ------------------------------------------------------------------------

    def _tie_breaker(self) -> str:
        """The witness's region if it should vote. Beside an odd number of regions it would only raise the quorum.

        It joins after the first document, which needs every voter.
        """
        return self._witness.region if self.document.epoch and len(self._regions()) % 2 else ""

    def _roll(self) -> Roll:
        roll, store_id = self._data_roll(), self._witness.store_id
        if not (region := self._tie_breaker()) or store_id is None:
            return roll
        return roll._replace(everybody=(*roll.everybody, voter(region, WITNESS_NODE, store_id)))

    def _changeable(self) -> bool:
        # Of another region only the gateways are linked, so there one reachable node stands for all.
        living = {f"{self._region}/{node}" for node in (self._node, *self._neighbours())}
        local = [name for name in self.document.voters if region_of(name) == self._region]
        absent = [name for name in local if name.rpartition("/")[0] not in living]
        return self._council.could_settle(self._reached(), [*self._former_voters(), *absent])

    def _former_voters(self) -> list[str]:
        """The voters whose node has another store now, or has left its ring."""
        roll = self._roll()
        known = {region_of(name) for name in roll.everybody}
        return [
            name
            for name in self.document.voters
            if name not in roll.everybody and region_of(name) in known and name.rpartition("/")[0] not in roll.unknown
        ]

    def _lost_quorum(self, lost: Collection[str]) -> str:
        """The explanation and remedy if no majority is left without these voters, else an empty text."""
        if not lost or self._council.could_settle({region_of(name) for name in self.document.voters}, lost):
            return ""
        leader = self.document.leader if self.document.leader in self._reached() else self._region
        return (
            f"too few of its voters are left, since {', '.join(name.split('/')[1] for name in lost)} lost their votes "
            f"in a restore, replacement or removal; once all nodes are up, run `everwrite config lead {leader} --force`"
        )

    def _outdated_voters(self) -> str:
        """The explanation if the voters have yet to follow the members, and one failure would be too many for them."""
        voting, regions = {region_of(name) for name in self.document.voters}, {*self._reached(), *self._regions()}
        if voting and len(regions) >= 3 and 2 * (len(voting & regions) - 1) <= len(voting):
            return (
                f"if a region fails now, too few of its voters ({', '.join(sorted(voting))}) are left; they follow "
                "added and expelled regions about ten seconds after all are connected"
            )
        wanted, former = self._wanted_voters(), self._former_voters()
        for each in self.document.voters if wanted != {*self.document.voters} else ():
            if is_quorum(wanted - {each}, wanted) and not self._council.could_settle(voting, [each, *former]):
                return (
                    f"if {each.split('/')[1]} fails now, too few of its voters are left; they follow added, replaced "
                    "and removed nodes after about ten seconds"
                )
        return ""

    def _wanted_voters(self) -> set[str]:
        """The data nodes that stay, and the voters of which it is unknown whether they still are."""
        roll, kept = self._roll(), {*self.document.voters} - {*self._former_voters()}
        kept -= {name for name in kept if is_witness(name) and region_of(name) != self._tie_breaker()}
        wanted = {*roll.everybody, *(name for name in kept if name.rpartition("/")[2] not in roll.expelled)}
        # While a successor's store is unknown, it cannot vote in place of a leaving node.
        waiting = {region_of(name) for name in {*roll.unknown} - self._vacated(roll.unknown)}
        return wanted - {name for name in self._vacated(wanted) if region_of(name) not in waiting}

    def _vacated(self, names: Iterable[str]) -> set[str]:
        """The nodes or voters that are about to leave their rings. Until then they vote, since a successor may die."""
        nodes = {(region, node) for region, ring in self.rings()[0].items() for node in ring.vacated()}
        return {name for name in names if tuple(name.split("/")[:2]) in nodes}

    def _local_voters(self) -> list[str]:
        return [name.split("/")[1] for name in self.document.voters if region_of(name) == self._region]

    async def _prepare(self, deadline: float) -> None:
        """See that there is a document that another one can follow."""
        self._stay_alone()
        if not self.document.epoch:
            await self._found(deadline)

    def _candidates(self) -> Collection[str]:
        """The regions that may lead."""
        # What etcd has decided names no voters: everybody is one then.
        return {region_of(name) for name in self.document.voters or self._roll().everybody if not is_witness(name)}

    async def _force(self, leader: str) -> None:
        """Have a region lead, whatever stands against it. Raises ConfigError."""
        self._impose(leader)

    def _impose(self, leader: str) -> None:
        """Have a region lead, and those vote that can be reached, without asking anybody. Raises ConfigError."""
        before, roll, reached = self.document, self._roll(), self._reached()
        voters = [
            name
            for name in roll.everybody
            if region_of(name) in reached and name.rpartition("/")[2] not in roll.expelled
        ]
        if leader not in (known := {region_of(name) for name in voters if not is_witness(name)}):
            raise ConfigError(f"{leader} can't lead: the regions that can be reached are {', '.join(sorted(known))}")
        if before.epoch:
            self._council.impose(before.imposed(leader, voters))
        else:
            self._council.impose(Document.first(self._store.now_ms(), self._store.store_id, leader, voters))

    def _stay_alone(self) -> None:
        """Have a node vote that is the only one, and has forgotten its votes: its folder was moved, or restored."""
        roll, alone = self._roll(), (self._me,)
        forgotten = self.document.epoch and self._me not in self.document.voters
        if forgotten and roll.everybody == alone and not (roll.unknown or self._regions()):
            self._impose(self._region)

    def _missing(self) -> set[str]:
        """Who can't be asked for a first document: regions, and nodes."""
        roll, regions = self._roll(), self._regions()
        missing = {region for region, nodes in regions.items() if not nodes} | {*roll.unknown}
        return missing | {self._region, *regions} - {region_of(name) for name in (*roll.everybody, *roll.unknown)}

    async def _found(self, deadline: float) -> None:
        """Have everybody agree on a first document."""
        patience = min(deadline, trio.current_time() + FIRST_SECONDS)
        while (missing := self._missing()) and trio.current_time() < patience:  # noqa: ASYNC110 - nothing tells of it
            await trio.sleep(TICK_SECONDS)
        everybody = self._roll().everybody
        if missing:
            raise refused(
                f"all nodes have to agree on the first configuration, and {', '.join(sorted(missing))} can't be "
                "reached; nothing was done: try again when it is back, or expel it"
            )
        first = Document.first(self._store.now_ms(), self._store.store_id, self._region, everybody)
        try:
            await self._settle(first, deadline)
        except WriteTimeout:
            raise refused(
                f"all nodes have to agree on the first configuration, and not all of {', '.join(everybody)} have "
                "answered; nothing was set: try again when they are back"
            ) from None

    async def _settle(self, after: Document, deadline: float) -> None:
        """Have a document chosen, or another one in its place."""
        if not self._council.could_settle(self._reached()):
            away = sorted({region_of(name) for name in self.document.voters} - self._reached())
            raise refused(
                f"{RefusalText.NO_MAJORITY} has to agree, and {', '.join(away)} can't be reached; nothing was done"
            )
        # A node that has only left its ring may still vote.
        nodes = {name.rpartition("/")[0] for name in self._roll().everybody}
        if lost := self._lost_quorum([name for name in self._former_voters() if name.rpartition("/")[0] in nodes]):
            raise refused(f"the configuration was not changed: {lost}")
        self._check_votes()
        self._council.propose(trio.current_time(), after)
        try:
            while self.document.epoch < after.epoch:
                if trio.current_time() >= deadline or not self._council.could_settle(self._reached()):
                    cause = f"; {problem}" if (problem := self.problem()) else ""
                    raise WriteTimeout.counted(
                        "too few nodes have agreed in time: `everwrite config history` will show whether the change "
                        f"was made{cause}"
                    )
                with trio.move_on_after(TICK_SECONDS):
                    await self._changed.wait()
                self._check_votes()
                self._council.tick(trio.current_time())
        finally:
            self._council.withdraw()

    def _reached(self) -> set[str]:
        """The reachable regions, with this one and the witness."""
        witness = [self._witness.region] * self._witness.is_up
        return {self._region, *(region for region, nodes in self._regions().items() if nodes), *witness}

    async def _keep_voters(self) -> None:
        """Make a first document once everybody is there, and while this region leads, have those vote who stay."""
        seen: set[str] = set()
        while True:
            with trio.move_on_after(VOTERS_SECONDS):
                await next_poll(LOOK_SECONDS)
                while not self._vacated(self.document.voters):  # their ring change waits for this
                    await next_poll(LOOK_SECONDS)
            document, everybody, self._looks = self.document, sorted(self._data_roll().everybody), self._looks + 1
            # The first by name, unless it can't for a while: it may have no links with all regions.
            in_turn = self._me in everybody and self._looks > LOOKS_A_TURN * everybody.index(self._me)
            if not document.epoch and self._stores() and in_turn:
                # Else a majority couldn't change anything when the first need for that is that somebody is gone.
                with suppress(EverwriteError):
                    async with self._turn:
                        if not self.document.epoch:
                            await self._found(trio.current_time() + FIRST_SECONDS * max(1.0, len(everybody) / 9))
            first = min([self._node, *self._neighbours()]) == self._node
            if not (document.epoch and document.leader == self._region and self._stores() and first):
                continue
            wanted = self._wanted_voters()
            regions, reached = {*map(region_of, wanted)}, self._reached()
            if 2 * len(regions & reached) <= len(regions):
                # Adding the unreachable regions would lose the majority, such as the one that a forced lead has made.
                allowed = reached.union(map(region_of, document.voters))
                wanted = {name for name in wanted if region_of(name) in allowed}
            if wanted != {*document.voters} and wanted == seen:
                with suppress(EverwriteError):
                    async with self._turn:
                        if self.document == document:
                            await self._settle(document.chosen_by(wanted), trio.current_time() + CHANGE_SECONDS)
            seen = wanted

    # -- between nodes ----------------------------------------------------------------------------

    def _send(self, letter: Letter) -> None:
        if self._nursery is not None:
            spawn(self._nursery, self._consult_witness if is_witness(letter.to) else self._deliver, letter)

    async def _consult_witness(self, letter: Letter) -> None:
        """The witness dials nobody, so its letters come as the reply."""
        if self._witness.is_up and (outcome := await self._witness.ask(CONFIG, _encode(letter), LETTER_SECONDS)).data:
            try:
                for reply in msgspec.msgpack.decode(outcome.data, type=list[Letter]):
                    self._council.receive(trio.current_time(), reply)
            except (EverwriteError, msgspec.MsgspecError) as error:
                logger.warning("the witness's vote was not counted: %s [event=witness_vote_failed]", error)

    async def _deliver(self, letter: Letter) -> None:
        """Get a letter to its node, by way of another one of its region where there is no link."""
        region, _, node = letter.to.rpartition("/")[0].partition("/")
        ways = [node]
        if region != self._region:
            linked = self._regions().get(region, ())
            ways = [name for name in linked if name == f"{region}/{node}"] or list(linked)
        for way in ways:
            outcome: Outcome = await self._call(way, CONFIG, _encode(letter), LETTER_SECONDS)
            if outcome.data is not None:
                break

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Take a letter, or a wish that is for this region to carry out."""
        asked = _decoder.decode(payload)
        if isinstance(asked, Wish):
            return _encode(await self._answer(asked, trio.current_time() + seconds))
        region, node, _ = asked.to.split("/")
        if (region, node) == (self._region, self._node):
            self._looks = 0  # competing proposers would outvote each other
            self._check_votes()
            self._council.receive(trio.current_time(), asked)
        elif region == self._region and region_of(asked.sender) != region:
            await self._deliver(asked)
        return b"\x01"


def refused(why: str) -> Unavailable:
    """The error of a change of which nothing was done."""
    return Unavailable.counted(why)


def _raised(answer: _Answer) -> EverwriteError:
    """The error that a node has answered with."""
    if answer.error == "VersionError":
        return VersionError(answer.text)
    if answer.error == "Unavailable":
        return Unavailable(answer.text, required=1, alive=0)
    if answer.error == "ConfigError":
        path, is_unknown, _ = answer.text.partition(": there is no such setting")
        if is_unknown and is_setting(path):
            return ConfigError(
                f"{path}: {answer.document.leader}, the leader, runs a release without it: upgrade first"
            )
        return ConfigError(answer.text)
    # Or a disk has failed that node, and others may have accepted the change.
    return WriteTimeout(answer.text, received=0, required=1)
