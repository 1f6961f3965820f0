"""GLOBAL_QUORUM: operations in which a majority of the regions takes part, each with a majority of the key's replicas.

The two phases of a multi-writer register (Attiya, Bar-Noy and Dolev, *Sharing memory robustly in message-passing
systems*, J. ACM 42, 1995; Lynch and Shvartsman, FTCS 1997), with joins instead of maxima. First a majority of the
regions tells what it has of the key, and that is joined here. A write then runs, with a timestamp above all that was
told, and is answered once a majority of the regions holds it. A read is answered at once when they told the same,
else once a majority holds what it has read: not what has come since, so that it ends however often a key is written.

States go to the regions directly, ahead of the log, which brings the same later. What a region tells it holds: each
state in an answer is with a majority of the key's replicas there before the answer leaves. So any two majorities of
regions have a replica in common that connects them. A region that takes a written state also has its leader fetch it
before it answers, since LOCAL_QUORUM reads ask no other replica. A state that includes a transaction is joined only
once the log has brought that; see replicator/state_gate.py.

A write may skip the first phase, and turn out to be *overtaken*: every majority includes a region with a newer value.
It is retried with a newer timestamp, as if it were invoked only now, provided that no read has returned it or ever
will. That holds if, in each of those regions, a majority of the replicas had a newer value when asked, and their
`ReadTracker` had not seen the write.

Proof: assume that a read returns the write. A majority of the regions then holds the read's state, so some replica
both holds it and was asked about the write. If that replica had the write when the read began, the write was its newest
value, or the read would have found the newer one. It then recorded the read before it had a newer value, and so cannot
have reported the write as unseen. Otherwise the read brought the write and named it. A replica that is asked afterwards
has recorded that read, and one that was asked before denies it, so that the read starts again.

Reads at other levels, SERIAL included, and commands that write what they have read may see the first attempt.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import msgspec
import trio

from everwrite.crdt.database_keys import database_of
from everwrite.crdt.tokens import positions_in
from everwrite.errors import (
    EverwriteError,
    ReadTimeout,
    TooLargeError,
    Unavailable,
    WriteTimeout,
    WrongTypeError,
    shown_key,
)
from everwrite.replica.repair.read_repair import question_about
from everwrite.replica.store import take_timestamp
from everwrite.server.commands.handlers.internal.windowed import newest_register
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.wire.request_kinds import HOLD, REGION
from everwrite.server.requests.quorum.read_tracker import TRACKED_SECONDS, ReadTracker
from everwrite.server.requests.quorum.repair_waits import once_repaired
from everwrite.server.requests.quorum.write_waits import await_writes
from everwrite.server.requests.rpc.region_calls import (
    CheckReplica,
    KeyStates,
    Reach,
    RegionCalls,
    StatesReply,
    any_replica,
    majorities,
    required_regions,
)
from everwrite.server.requests.rpc.rpc import RETRY_SECONDS, Quorum, Request, Threshold, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.quorum.local_quorum import LocalReplicas

__all__ = ["TIMEOUT_REPLIES", "GlobalQuorum"]

# A frame has room for it and what surrounds it.
STATE_BYTES_MAX: Final = 144 << 20
# Who writes a key that was written elsewhere so long ago asks first: another write may be under way.
DISPUTE_MS: Final = 1000

# Ends what a replica answers: no read gets from it what was asked about (no state is empty).
UNSEEN: Final = b""
# The same: it has called unseen what a read wants to return.
DENIED: Final = b"\0"
# About as much of several keys goes to a replica at once.
HELD_BYTES: Final = 4 << 20
TIMEOUT_REPLIES: Final = b"-WRITETIMEOUT", b"-READTIMEOUT"

T = TypeVar("T")


class _Written(NamedTuple):
    """What the store `origin` has written after the timestamp `since`."""

    origin: int
    since: int


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """To a region: join these states of a key, if there are any, and tell what it has that `question` doesn't cover
    (empty: nothing is wanted). `passed_on`: from another node of the region that is asked. `written`: of these states,
    tell whether reads can have seen it. `read`: a read returns this write of them (timestamp and origin), unless that
    is denied. `back`: who asks has begun less than so many seconds before it has the answer."""

    key: bytes
    question: bytes = b""
    states: list[bytes] = []
    passed_on: bool = False
    written: _Written | None = None
    read: tuple[int, int] | None = None
    back: float = TRACKED_SECONDS
    transactions: dict[int, int] = {}


class _Told(msgspec.Struct, array_like=True, frozen=True):
    """From a region: what it had more, and a question that says what a majority of the replicas there has now.

    `unseen`: no read gets from there what was `written`, and none has. `denied`: that was said of what was `read`.
    """

    states: list[bytes]
    question: bytes
    unseen: bool = False
    denied: bool = False
    transactions: dict[int, int] = {}


class _Held(msgspec.Struct, array_like=True, frozen=True):
    """To a replica of the region: join these states of a key, and tell what it had more than `question` covers (empty:
    nothing is wanted). The rest is as in `_Asked`. `others`: keys that have states there, too."""

    key: bytes
    states: list[bytes]
    question: bytes
    written: _Written | None = None
    read: tuple[int, int] | None = None
    back: float = TRACKED_SECONDS
    others: list[bytes] = []
    transactions: dict[int, int] = {}
    positions: dict[bytes, dict[int, int]] = {}  # by large key, the writes to wait for


class _Unread(NamedTuple):
    """A write without a preceding read: the key's context at this node, what was written, after which timestamp, and
    when that was taken."""

    seen: Mapping[int, int]
    value: bytes
    since: int
    begun: float


class _Found(NamedTuple):
    """What a read has found of a key: the regions that hold it, and what others are asked to."""

    holding: frozenset[str]
    asked: Mapping[str, _Asked]
    request: _Asked  # without states, for the regions that have not answered


class GlobalQuorum:
    """Runs reads and writes at this level.

    `joined` is called after states were joined. For acknowledgements nobody waits longer than `patience` seconds,
    whatever a client says: a replica that is filled anew counts on that. `check_replica` is that of `FenceGuard`.
    """

    def __init__(
        self,
        store: Database,
        local: LocalReplicas,
        reach: Reach,
        *,
        joined: Callable[[], object],
        patience: float,
        check_replica: CheckReplica = any_replica,
        dispute_ms: int = DISPUTE_MS,
    ) -> None:
        self._store = store
        self._local = local
        self._own_region, self._regions, self._call, *_, self._tunnelled, self._reach_transactions, _ = reach
        self._voters = reach.voters
        self._check_replica = check_replica
        self._states = KeyStates(store, joined)
        self._patience = patience
        self._dispute_ms = dispute_ms
        self._reads = ReadTracker(TRACKED_SECONDS)
        self._calls = RegionCalls(
            REGION,
            _Asked,
            _Told,
            reach,
            serves=local.serves,
            carry_out=self._carry_out,
            learn=self._learn,
        )
        self.serve = self._calls.serve

    def ring_changed(self) -> None:
        """This node may answer for keys from now on that others have shown before."""
        self._reads.forget()

    # -- operations -------------------------------------------------------------------------------

    def admit(self, keys: Sequence[bytes] = ()) -> None:
        """Raise `Unavailable` when fewer than a majority of the regions, or of those of a key, can be reached."""
        for regions in map(self._voters, keys) if keys else [self._regions()]:
            required_regions(regions, self._tunnelled)

    async def before(self, keys: Sequence[bytes], seconds: float) -> None:
        """Bring what a majority of the regions has of these keys into the store, before they are written.

        Raises `Unavailable`, `ReadTimeout` and what the own region's quorum raises; nothing was done then.
        """
        self.admit(keys)
        deadline = trio.current_time() + seconds
        await _each(keys, lambda key: self._gather(key, deadline))

    async def read(self, keys: Sequence[bytes], seconds: float, action: Callable[[float], Awaitable[T]]) -> T:
        """The result of an `action` that reads these keys and is given how many seconds are left.

        A majority of the regions holds what it has read when this returns. Raises what `before` raises.
        """
        self.admit(keys)
        deadline = trio.current_time() + seconds
        while True:
            begun = trio.current_time()
            until = min(deadline, begun + TRACKED_SECONDS)
            told = await _each(keys, lambda key: self._gather(key, deadline))
            while True:
                held = self._store.question(keys)
                found = {key: self._find(key, each, until - begun) for key, each in told.items()}
                result = await action(max(0.0, deadline - trio.current_time()))
                # Else it may show what has come since, or what is older than that.
                if self._store.question(keys) == held:
                    break
                self._check_time(deadline)
            written_back = await _each(keys, partial(self._write_back, found=found, deadline=until))
            if all(written_back.values()):
                await self._local.include_leader(keys, deadline - trio.current_time())
                return result
            self._check_time(deadline)

    async def after(
        self, keys: Sequence[bytes], seconds: float, unread: Mapping[bytes, _Unread] | None = None
    ) -> WriteTimeout | None:
        """Have a majority of the regions hold what this store has of these keys; this region does by now.

        `unread`: `before` wasn't called, since what was written doesn't depend on what was there. Then a region that
        knew more counts only if what was written is what shows all the same: the rest may be of before this operation.
        Raises `WriteTimeout`: whether the update survives, or was ever seen, is unknown then. Returns it when all of it
        was overtaken and nobody has seen any: then it may run again.
        """
        deadline = trio.current_time() + min(seconds, self._patience)
        overtaken = await _each(keys, lambda key: self._spread(key, deadline, None if unread is None else unread[key]))
        errors = [error for error in overtaken.values() if error is not None]
        if errors and len(errors) < len(overtaken):
            raise errors[0]
        return errors[0] if errors else None

    async def run(
        self,
        keys: Sequence[bytes],
        seconds: float,
        command: Callable[[Level, float], Awaitable[bytes | None]],
        *,
        writes: bool,
        overwrites: Mapping[bytes, bytes] | None,
        used: Callable[[], Sequence[bytes]] | None = None,
    ) -> bytes | None:
        """Carry out a command of Redis, and give its reply.

        `command(level, seconds)` runs it in this region; its reply is an error, or none, when nothing was done.
        `overwrites`: what it writes, if it does the same, and answers the same, whatever the keys hold.
        `used()`: for a script, the keys that its run has read, or may have changed even if the reply is an error.
        Raises what `before` and `after` raise.
        """
        deadline = trio.current_time() + seconds

        def left() -> float:
            return max(0.0, deadline - trio.current_time())

        if not writes:
            return await once_repaired(lambda: self.read(keys, left(), partial(command, Level.ONE)), deadline)
        unread = await once_repaired(lambda: self._prepare(keys, left(), overwrites), deadline)
        since = self._store.last_timestamp
        reply = await command(Level.LOCAL_QUORUM, left())
        if not reply or reply.startswith(TIMEOUT_REPLIES):
            return reply
        keys = keys if used is None else used()
        if reply.startswith(b"-") and (used is None or self._last_own_write(keys) <= since):
            return reply
        overtaken = await self.after(keys, left(), unread)
        if overtaken is None:
            return reply
        try:
            again = await self.run(keys, left(), command, writes=True, overwrites=None)
        except EverwriteError as error:
            raise overtaken from error
        if not again or again.startswith(b"-"):
            raise overtaken
        return again

    def _last_own_write(self, keys: Sequence[bytes]) -> int:
        return positions_in(self._store.question(keys)).get(self._store.origin, 0)

    async def _prepare(
        self, keys: Sequence[bytes], seconds: float, overwrites: Mapping[bytes, bytes] | None
    ) -> dict[bytes, _Unread] | None:
        """Do what precedes a write. Returns the argument `unread` of `after`."""
        if not (overwrites and self._undisputed(keys)):
            await self.before(keys, seconds)
            return None
        self.admit(keys)
        await self._local.read_quorum(keys, seconds)
        seen = {key: positions_in(self._store.question([key])) for key in keys}
        begun = trio.current_time()
        since = take_timestamp(self._store)
        return {key: _Unread(seen[key], value, since, begun) for key, value in overwrites.items()}

    def _undisputed(self, keys: Sequence[bytes]) -> bool:
        """Whether a write may do without `before`: as far as is known, only this node has written these keys lately."""
        own, lately = self._store.origin, (self._store.now_ms() - self._dispute_ms) << 16
        written = positions_in(self._store.question(keys))
        return all(origin == own or timestamp < lately for origin, timestamp in written.items())

    # -- one key ----------------------------------------------------------------------------------

    async def _gather(self, key: bytes, deadline: float) -> dict[str, _Told]:
        """Join what a majority of the regions has of a key, this region among them; what each told."""
        asked = _Asked(key, self._store.question([key]))
        names = [self._own_region, *self._voters(key)]
        told = await self._calls.ask(dict.fromkeys(names, asked), quorum_of(len(names)), deadline)
        self._check_told(told, names)
        return told

    def _find(self, key: bytes, told: Mapping[str, _Told], back: float) -> _Found:
        """What is here of a key now, for a read that began less than `back` seconds before it is written back."""
        lacks = {name: self._states.beyond(each.question) for name, each in told.items()}
        # What they have more is wanted, too: then a read that begins anew knows what hides what it has found.
        asked = _Asked(key, self._store.question([key]), read=newest_register(self._store, key), back=back)
        return _Found(
            frozenset(name for name, states in lacks.items() if not states),
            {name: self._with_states(asked, states) for name, states in lacks.items() if states},
            asked,
        )

    async def _write_back(self, key: bytes, *, found: Mapping[bytes, _Found], deadline: float) -> bool:
        """Have a majority of the regions, this one among them, hold what a read has found; whether it may be returned.

        Raises what the own region's quorum raises.
        """
        names = [self._own_region, *self._voters(key)]
        required = quorum_of(len(names))
        holding, asked, denied = {*found[key].holding}, found[key].asked, False

        def counts(told: _Told) -> bool:
            nonlocal denied
            denied = denied or told.denied
            # This process may have stood still: what is older counts no more.
            return not told.denied and trio.current_time() < deadline

        while len(holding) < required or self._own_region not in holding:
            holding |= (await self._calls.ask(asked, max(1, required - len(holding)), deadline, counts)).keys()
            if len(holding) >= required and self._own_region in holding:
                break
            if denied or trio.current_time() >= deadline:
                return False
            await trio.sleep(RETRY_SECONDS)
            # One that has told something may be gone. Others get all that is here, which has what was read.
            again = self._with_states(found[key].request, self._whole(key))
            asked = {name: found[key].asked.get(name, again) for name in names if name not in holding}
        return True

    async def _spread(self, key: bytes, deadline: float, unread: _Unread | None) -> WriteTimeout | None:
        """Have a majority of the regions hold a key. Raises, and returns, what `after` does."""
        names = [self._own_region, *self._voters(key)]
        required, held, question = quorum_of(len(names)), 0, b""
        written, back = None, TRACKED_SECONDS
        unseen = 0

        def counts(told: _Told) -> bool:
            nonlocal unseen
            if unread is None or not told.states or self._shows(key, unread):
                return True
            # This process may have stood still: what a replica remembers doesn't reach back for ever.
            unseen += told.unseen and trio.current_time() < deadline
            return False

        if unread is not None:
            # Nothing of others is in what was answered, and this region holds what was written.
            held = 1
            question = question_about(key, {**unread.seen, self._store.origin: self._store.last_timestamp})
            written, back = _Written(self._store.origin, unread.since), deadline - unread.begun
        regions = names[held:]
        # It is written: whatever fails now, the outcome is unknown.
        try:
            asked = self._with_states(_Asked(key, question, written=written, back=back), self._whole(key))
            told = await self._calls.ask(dict.fromkeys(regions, asked), required - held, deadline, counts)
        except EverwriteError:
            told = {}
        if len(told) < required - held or (not held and self._own_region not in told):
            missing = ", ".join(sorted(set(regions) - told.keys()))
            error = WriteTimeout.counted(
                f"written in this region, but not acknowledged by {missing} in time, or overtaken by a write there: it "
                "still spreads, but whether it survives is unknown",
                len(told) + held,
                required,
            )
            # Of the regions that are left there is no majority.
            if len(names) - unseen < required:
                return error
            raise error
        return None

    def _check_told(self, told: Mapping[str, _Told], names: Sequence[str]) -> None:
        required = quorum_of(len(names))
        if len(told) < required or self._own_region not in told:
            missing = ", ".join(sorted(set(names) - told.keys()))
            raise ReadTimeout.counted(
                f"too few regions answered in time, {missing} didn't; nothing was done: try again", len(told), required
            )

    def _check_time(self, deadline: float) -> None:
        if trio.current_time() >= deadline:
            raise ReadTimeout.counted(
                "read repair reached too few regions in time, or the key kept changing; nothing was done: try again"
            )

    def _whole(self, key: bytes) -> list[bytes]:
        """All that this store has of a key. Raises TooLargeError when that is more than may travel at once."""
        states = self._states.beyond(question_about(key, {}))
        if (size := sum(map(len, states))) > STATE_BYTES_MAX:
            raise TooLargeError(
                f"the state of {shown_key(key)} has {size} bytes, and at most {STATE_BYTES_MAX} may go to other "
                "regions at once: use the level LOCAL_QUORUM"
            )
        return states

    def _with_states(self, asked: _Asked, states: list[bytes]) -> _Asked:
        return msgspec.structs.replace(asked, states=states, transactions=self._store.transaction_positions(states))

    async def _learn(self, told: _Told, seconds: float) -> None:
        """Take what another region has told. Raises when that can't be understood, or joined."""
        self._store.renew_question(told.question)
        await self._reach_transactions(told.transactions, seconds)
        self._states.join(told.states)

    def _shows(self, key: bytes, unread: _Unread) -> bool:
        """Whether what this node has written is what shows; the same value by somebody else isn't it."""
        try:
            return any(
                each.value == unread.value and each.origin == self._store.origin and each.timestamp > unread.since
                for each in self._store.siblings(key).values
            )
        except WrongTypeError:
            return False

    def _judge(self, asked: _Asked | _Held) -> list[bytes]:
        """Note what reads may get of a key from here, and whether it is so: `UNSEEN`, `DENIED`, or neither."""
        key, newest, now = asked.key, newest_register(self._store, asked.key), trio.current_time()
        if asked.read is not None:
            self._reads.note(key, *asked.read, now)
            return [DENIED] if self._reads.is_denied(key, asked.read, newest, asked.back, now) else []
        if asked.written is None:
            self._reads.note(key, *newest, now)
            return []
        origin, since = asked.written
        unseen = self._reads.is_unseen(key, origin, since, asked.back, now)
        # It was joined: so another one is newer.
        if not unseen or newest[1] == origin or newest[0] <= since:
            return []
        self._reads.deny(key, origin, since, newest, now)
        return [UNSEEN]

    async def _carry_out(self, asked: _Asked, deadline: float) -> _Told:
        await self._reach_transactions(asked.transactions, deadline - trio.current_time())
        await self._check_replica(asked.key, deadline - trio.current_time())
        if not asked.states:
            await self._local.read_quorum([asked.key], deadline - trio.current_time())
        states = self._states.beyond(asked.question) if asked.question else []
        self._states.join(asked.states)
        # What is told is what is held. More may come meanwhile, of which nobody knows yet who has it.
        question, whole = self._store.question([asked.key]), self._whole(asked.key)
        verdicts = [self._judge(asked)]
        wanted = asked.question if asked.states else question
        answers = await self._hold(
            _Held(asked.key, whole, wanted, written=asked.written, read=asked.read, back=asked.back), deadline
        )
        more = [state for answer in answers for state in answer if state not in (UNSEEN, DENIED)]
        self._states.join(more)
        verdicts += answers
        if asked.states:
            await self._local.include_leader([asked.key], deadline - trio.current_time())
        return _Told(
            states + more,
            question,
            unseen=all(UNSEEN in each for each in verdicts),
            denied=any(DENIED in each for each in verdicts),
            transactions=self._store.transaction_positions(states + more),
        )

    # -- replicas of this region ------------------------------------------------------------------

    async def hold(
        self,
        keys: Sequence[bytes],
        seconds: float,
        *,
        large: bool = False,
        logged: Mapping[bytes, Mapping[int, int]] = {},
    ) -> None:
        """Have a majority of the replicas of each key in this region hold what this store has of it.

        Unless `large`, large states are left out: the log brings those, and replicas wait for the positions that
        `logged` has for their keys. Raises `ReadTimeout`.
        """
        deadline = trio.current_time() + seconds
        together: defaultdict[Sequence[Sequence[str]], list[_Held]] = defaultdict(list)
        sizes: Counter[bytes] = Counter()
        for key in dict.fromkeys(keys):
            states = self._store.answer_piece(question_about(key, {}), 0, None if large else {})[0]
            pieces = together[self._write_sets([key])]
            if not pieces or sizes[pieces[-1].key] > HELD_BYTES:
                pieces.append(_Held(key, [], b""))
            else:
                pieces[-1].others.append(key)
            pieces[-1].states.extend(states)
            if not states and key in logged:
                pieces[-1].positions[key] = dict(logged[key])
            sizes[pieces[-1].key] += sum(map(len, states))
        pieces_by_key = {held.key: held for pieces in together.values() for held in pieces}
        await _each(list(pieces_by_key), lambda key: self._hold(pieces_by_key[key], deadline))

    async def publish(
        self, keys: Sequence[bytes], seconds: float, logged: Mapping[bytes, Mapping[int, int]] = {}
    ) -> None:
        """As `hold`, and have LOCAL_QUORUM reads see it. Raises `ReadTimeout` or `Unavailable`."""
        deadline = trio.current_time() + seconds
        await self.hold(keys, seconds, logged=logged)
        await self._local.include_leader(keys, deadline - trio.current_time())

    def _write_sets(self, keys: Iterable[bytes]) -> tuple[tuple[str, ...], ...]:
        """The sets of nodes of each of which a majority has to hold these keys."""
        return tuple(dict.fromkeys(tuple(names) for key in keys for names in self._local.write_sets(key)))

    async def _hold(self, held: _Held, deadline: float) -> list[list[bytes]]:
        """Have a majority of the keys' replicas in this region hold states, which this node does.

        What each of the others has answered.
        """
        # Even for an absent key, another replica may know that its database has a newer generation.
        if not (held.states or held.positions or (held.question and database_of(held.key))):
            return []
        keys, own = [held.key, *held.others], self._local.node
        self._local.note_joined(keys)
        held = msgspec.structs.replace(held, transactions=self._store.transaction_positions(held.states))
        request = Request(self._call, HOLD, msgspec.msgpack.encode(held), StatesReply.decode, accept=self._await_reply)

        def thresholds() -> list[Threshold]:
            # The ring may change meanwhile.
            return [
                Threshold({*names} - {own}, count - (own in names))
                for names, count in majorities(self._write_sets(keys))
            ]

        quorum = Quorum(thresholds, retry=True)
        replies = await call_peers(request, quorum, min(deadline, trio.current_time() + self._patience))
        if not quorum.is_met(replies):
            received = len(replies.answers) + 1
            raise ReadTimeout.counted(
                "too few replicas of this region acknowledged the key's state in time", received, received + 1
            )
        return [reply.states for reply in replies.answers.values()]

    async def _await_reply(self, reply: StatesReply, seconds: float) -> None:
        await self._reach_transactions(reply.transactions, seconds)

    async def take(self, payload: bytes, seconds: float) -> bytes:
        """Hold states for another replica. Raises `Unavailable` when this node isn't one."""
        held = msgspec.msgpack.decode(payload, type=_Held)
        deadline = trio.current_time() + seconds
        await self._reach_transactions(held.transactions, seconds)
        await await_writes(self._store, self._reach_transactions, held.positions, deadline)
        if held.question:
            await self._check_replica(held.key, seconds)
        if not all(self._local.stores(key) for key in (held.key, *held.others)):
            raise Unavailable("this node doesn't hold the key", required=1, alive=0)
        states = self._states.beyond(held.question) if held.question else []
        transactions = self._store.transaction_positions(states)
        self._states.join_soon(held.states)
        # Before anything else can come that would hide what reads get.
        states += self._judge(held)
        self._local.note_joined([held.key, *held.others])
        await self._states.kept()
        return msgspec.msgpack.encode(StatesReply(states, transactions))


async def _each[T](keys: Sequence[bytes], action: Callable[[bytes], Awaitable[T]]) -> dict[bytes, T]:
    """Do something about several keys at once; the results. Raises the first error once all are over."""
    done: dict[bytes, T] = {}
    errors: list[EverwriteError] = []

    async def run(key: bytes) -> None:
        try:
            done[key] = await action(key)
        except EverwriteError as error:
            errors.append(error)

    await map_concurrently(run, dict.fromkeys(keys))
    if errors:
        raise errors[0]
    return done
