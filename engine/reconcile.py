"""Reconciliation: two stores find the keys in which they differ, and join the states of these.

Sans-I/O. One side asks (`Initiator`), the other answers (`Responder`); each takes a message as bytes
and gives the next one, over whatever carries bytes. What differs is found by descending a tree of
sums over ranges of the keys' hashes (Merkle 1987; the sums are those of `digest`): d differences among n
keys cost O(d log n) bytes and O(log n) round trips. docs/internals/protocols/reconcile.md has the messages
byte by byte.

Writes meanwhile are harmless: differences are hints, and joining is idempotent. No prefix of anybody's log
is claimed: `applied` stays as it is on both sides.

What costs little is to compare what is alive, by sums that each write maintains. A store that is to know all that the
other knows, deletes included, asks *thoroughly*: both sides then sum up their keys' contexts, too, which takes a look
at each key. What is behind either side's horizon doesn't count, since either may have collected it.

A conversation about all keys places them by the whole-key rule, which every release knows; one about partitions by the
rule of the side that asks. A store with another rule computes the sums with a scan.

`receive` does all at once; `portions` is a generator that stops again and again on the way, so that others get their
turn meanwhile.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from everwrite.api.operations import Operations
from everwrite.api.reconcile_messages import (
    ITEM,
    SUM_BYTES,
    Ask,
    Digests,
    Entries,
    Message,
    Numbers,
    Offer,
    Push,
    Root,
    States,
    child_bits,
    decode_message,
    encode_message,
)
from everwrite.api.reconciled import EXAMPLES_MAX, Reconciled
from everwrite.bindings.access import system_items
from everwrite.crdt.batch import STATES, decode_batch
from everwrite.crdt.clock import compare, covers
from everwrite.crdt.horizons import Horizon, as_horizon
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.crdt.need import Joining
from everwrite.crdt.partitions import PartitionSet
from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import LocalProtocolError, ProtocolError
from everwrite.replica.repair import exchange
from everwrite.replica.repair.leaf_scan import finished, scan_portions, sum_portions
from everwrite.replica.repair.range_sums import (
    counted_items,
    differing_ranges,
    item_bounds,
    sums_of_items,
    sums_of_leaves,
)
from everwrite.replica.repair.state_stream import StateStream
from everwrite.replica.sending.withholding import unheld_keys
from everwrite.replica.store import Store

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["EXAMPLES_MAX", "Initiator", "Reconciled", "Responder", "sync"]

type Portions[T] = Generator[None, None, T]
# A conversation stops where it asks something, and in the middle of what takes long.
type _Talk[T] = Generator[Message | None, Message, T]

LEAF_BITS: Final = 14
NODES_MAX: Final = 1024
"""Nodes that one message asks about."""
LISTED_MAX: Final = 32
"""A node with no more keys than this is answered with their items instead of sums."""
OFFERED_MAX: Final = 512
"""Differing hashes whose keys are exchanged together."""
WINDOW_LEAVES: Final = 1024
"""Differing leaves that are descended into together: what bounds the memory."""
STATES_BYTES: Final = 1 << 20
"""States go in messages of about this size; a single larger one goes alone."""
_LISTED_BITS: Final = 58


def children_of(prefixes: Numbers, bits: int, finer: int) -> Numbers:
    """The first hashes, in order, of the ranges of `finer` bits in ranges of `bits` bits."""
    steps = range(0, 1 << (64 - bits), 1 << (64 - finer))
    return [prefix + step for prefix in prefixes for step in steps]


def _prefixes_of(partitions: bytes, bits: int) -> Numbers:
    """The first hashes of the partitions in a bitmap."""
    return [each << (64 - bits) for each in range(1 << bits) if partitions[each >> 3] >> (each & 7) & 1]


def _leaves_of(hashes: Numbers) -> set[int]:
    return {each >> (64 - LEAF_BITS) for each in hashes}


def nodes_of(partitions: bytes, bits: int) -> tuple[Numbers, int]:
    """The highest nodes that lie in these partitions, and how many bits name one of them."""
    level = 0
    while level < bits:
        level = child_bits(level)
    return children_of(_prefixes_of(partitions, bits), bits, level), level


class Contents:
    """What one store holds, as sums: of the leaves at once, below them after a scan of the leaves asked for.

    Once `sum_up` has been given a horizon, what the keys' contexts have above it counts, too. `placement` maps keys to
    leaves; None is the store's own rule. The `withheld` keys do not count.
    """

    def __init__(self, store: Store, placement: PlacementRule | None = None, withheld: KeyFilter = NO_KEYS) -> None:
        self.store, self._withheld = store, withheld
        # Whether the sums that the store maintains include keys that must not count.
        self.hides_keys = bool(withheld and withheld - unheld_keys(store))
        self.placement = placement or store.placement
        self._horizon: Horizon | None = None
        self._sums = b""
        self._scanned: set[int] = set()
        self._summed_from_scan = False
        self._items = b""
        self._keys: list[bytes] = []

    def sum_up(self, partitions: bytes, bits: int, horizon: Horizon | dict[int, int] | None) -> Portions[None]:
        """Scan these partitions (empty: all) for their sums. With a horizon, compare thoroughly from now on."""
        leaves: Collection[int] = range(1 << LEAF_BITS)
        if partitions:
            leaves = _leaves_of(children_of(_prefixes_of(partitions, bits), bits, LEAF_BITS))
        self._horizon = None if horizon is None else as_horizon(horizon)
        if len(leaves) > WINDOW_LEAVES:
            self._sums = yield from sum_portions(self.store, leaves, self._horizon, self.placement, self._withheld)
            return
        # A scan reads the whole store, so one scan serves both the sums and the descent when its keys fit a window.
        yield from self._scan(set(leaves))
        every_leaf = list(range(0, 1 << 64, 1 << (64 - LEAF_BITS)))
        self._sums, self._summed_from_scan = sums_of_items(self._items, every_leaf, LEAF_BITS), True

    def prepare_sums(self, partitions: bytes = b"", bits: int = 0) -> Portions[None]:
        """Scan for the sums of the leaves if those that the store maintains place its keys differently."""
        same = self.placement == self.store.placement or (
            self.placement == WHOLE_KEY and not self.store.has_displaced_keys
        )
        if (self.hides_keys or not same) and not self._sums:
            yield from self.sum_up(partitions, bits, None)

    def root(self, partitions: bytes = b"", bits: int = 0) -> bytes:
        """The sum of all leaves, or of those in some partitions."""
        if not partitions and self._horizon is None:
            return self.store.digest()
        sums = self.sums(_prefixes_of(partitions, bits), bits) if partitions else self.sums([0], 0)
        total = sum(int.from_bytes(each, "little") for each in _chunks(sums, SUM_BYTES))
        return (total % (1 << 128)).to_bytes(SUM_BYTES, "little")

    def sums(self, prefixes: Numbers, bits: int) -> bytes:
        """The sums of ranges. Those below the leaves are of the last scan, and others current or of `sum_up`."""
        if bits > LEAF_BITS:
            return sums_of_items(self._items, prefixes, bits)
        return sums_of_leaves(self._sums or self.store.digest_leaves(), prefixes, bits)

    def scan(self, hashes: Numbers, *, anew: bool = False) -> Portions[None]:
        """Scan the leaves of these hashes unless the last scan covers them.

        `anew`: scan them in any case, unless the sums were computed from the last scan.
        """
        leaves = _leaves_of(hashes)
        if (anew and not self._summed_from_scan) or not leaves <= self._scanned:
            yield from self._scan(leaves)

    def _scan(self, leaves: set[int]) -> Portions[None]:
        self._items, self._keys = yield from scan_portions(
            self.store, leaves, self._horizon, placement=self.placement, withheld=self._withheld
        )
        self._scanned, self._summed_from_scan = leaves, False

    def counted(self, prefixes: Numbers, bits: int) -> list[bytes]:
        """Of each scanned node, the items of keys of which something counts."""
        return [counted_items(self._items, prefix, bits) for prefix in prefixes]

    def keys(self, hashes: Iterable[int]) -> list[bytes]:
        """The scanned keys with these hashes, also of those of which nothing is alive."""
        return [key for each in hashes for key in self._keys[slice(*item_bounds(self._items, each, 64))]]

    def lacked(self, hashes: Iterable[int]) -> list[int]:
        """Those of which no key was scanned, in order."""
        return [each for each in sorted(hashes) if not self.keys([each])]


class Initiator:
    """The side that asks. `start` gives the first message, `receive` takes an answer and gives the next message.

    It is about all keys, or about those in `partitions`: a bitmap, least significant bit first, of partitions that the
    upper `bits` bits of a key's position name (`store.placement`). When it is `thorough`, each side has then seen every
    update of these keys that the other had seen when it began. In a `dry_run` it only finds out what differs.
    A thorough one calls `on_horizon` with the other store's horizon, before it reads any key of its own store.
    That is a version vector, or a `Horizon` if it has scopes.
    It ignores contexts behind `stable` too: the horizons of other stores whose states this one has joined.
    The `withheld` keys are neither compared, named nor sent.
    With `entries_since` it compares no keys, and fetches the system entries of that `Entries` request instead.
    `received` is the other store's `unfinished_transfers`; parts that it has are skipped, once.

    Not thread-safe; the store may be used by others meanwhile. After an exception it is of no further use.
    """

    def __init__(
        self,
        store: Store | Operations,
        partitions: bytes | None = None,
        bits: int = 0,
        *,
        thorough: bool = False,
        dry_run: bool = False,
        on_horizon: Callable[[Any], None] | None = None,
        stable: Horizon | Mapping[int, int] | None = None,
        withheld: KeyFilter = NO_KEYS,
        entries_since: Mapping[int, int] | None = None,
        received: dict[int, int] | None = None,
    ) -> None:
        self._store = store = _internal(store)
        self._on_horizon, self._withheld = on_horizon, withheld
        self._stable = as_horizon(stable)
        self._thorough = thorough
        self._dry_run = dry_run
        self._partitions = partitions or b""
        self._bits = bits
        self._contents = Contents(store, store.placement if partitions else WHOLE_KEY, withheld)
        self._outbox, self._scope = StateStream(store, STATES_BYTES, received), object()
        self._conversation = self._converse() if entries_since is None else self._fetch_entries(entries_since)
        self._counts = Counter[str]()
        self._examples: list[bytes] = []
        self._others: list[bytes] = []  # of the other store alone
        self._refused: set[int] = set()
        self._unapplied: set[int] = set()
        self._started = False
        self.recorded = False  # whether the next message's states become a state record; see `join_state_batch`
        self.done = False

    def start(self) -> bytes:
        """The first message."""
        if self._started:
            raise LocalProtocolError("this reconciliation was started before: make another one")
        self._started = True
        first = next(self._conversation)
        assert first is not None, "a conversation begins with a question"
        return self._encode(first)

    def receive(self, data: bytes) -> bytes | None:
        """Take an answer; the next message, or None when all is done.

        Raises ProtocolError when the answer is malformed or none to what was asked, ClockDriftError when
        it has timestamps too far ahead; states that earlier answers brought stay joined.
        """
        return finished(self.portions(data))

    def portions(self, data: bytes) -> Portions[bytes | None]:
        """`receive`, portion by portion."""
        if not self._started or self.done:
            raise LocalProtocolError("no answer is expected: the reconciliation hasn't begun, or is over")
        self._counts["messages"] += 1
        self._counts["bytes_received"] += len(data)
        try:
            message = self._conversation.send(decode_message(data))
            while message is None:
                yield
                message = next(self._conversation)
        except StopIteration:
            self.done = True
            return None
        return self._encode(message)

    def close(self) -> None:
        """Release the snapshot of a state that is partly sent, without waiting for the garbage collector."""
        self._conversation.close()
        self._outbox.release()

    @property
    def result(self) -> Reconciled:
        """What it has come to so far."""
        others = self._others[: max(EXAMPLES_MAX // 2, EXAMPLES_MAX - len(self._examples))]
        examples = (*self._examples[: EXAMPLES_MAX - len(others)], *others)
        return Reconciled(
            **self._counts, examples=examples, refused=frozenset(self._refused), unapplied=frozenset(self._unapplied)
        )

    def _encode(self, message: Message) -> bytes:
        data = encode_message(message)
        self._counts["messages"] += 1
        self._counts["bytes_sent"] += len(data)
        return data

    def _fetch_entries(self, since: Mapping[int, int]) -> _Talk[None]:
        left = [b""]
        while left:
            answer = _expect((yield Entries(since, left[0])), States)
            if (left := answer.left) and not answer.batch:
                raise ProtocolError("malformed answer: it brings nothing of what was asked for")
            if (yield from self._join(answer)):
                raise ProtocolError("malformed answer: it has a part of a state without the parts before it")

    def _converse(self) -> _Talk[None]:
        partitions, bits, placement = self._partitions, self._bits, self._contents.placement
        if self._thorough:
            horizon = self._store.key_horizons() | self._stable
            answer = _expect((yield Root(b"", partitions, bits, horizon, placement)), Root)
            if answer.horizon is None:
                raise ProtocolError("malformed answer: it lacks the horizon")
            if self._on_horizon is not None:
                self._on_horizon(answer.horizon if answer.horizon.scopes else answer.horizon.common)
            if not self._dry_run and exchange.raise_basis_floor(self._store, answer.horizon.without(self._withheld)):
                self._store.commit_log()
            yield from self._contents.sum_up(partitions, bits, horizon | answer.horizon)
            root = self._contents.root(partitions, bits)
        else:
            root = self._contents.root(partitions, bits)
            answer = _expect((yield Root(root, partitions, bits, None, placement)), Root)
            if self._contents.hides_keys:
                yield from self._contents.prepare_sums(partitions, bits)
                root = self._contents.root(partitions, bits)
        if answer.root == root:
            return
        yield from self._contents.prepare_sums(partitions, bits)
        prefixes, bits = [0], 0
        if self._partitions:
            prefixes, bits = nodes_of(self._partitions, self._bits)
        while bits < LEAF_BITS:
            prefixes = yield from self._descend(prefixes, bits, set())
            bits = child_bits(bits)
        for window in _chunks(prefixes, WINDOW_LEAVES):
            yield from self._contents.scan(window, anew=True)
            differing: set[int] = set()
            nodes, bits = window, LEAF_BITS
            while nodes:
                nodes = yield from self._descend(nodes, bits, differing)
                bits = child_bits(bits)
            self._counts["keys"] += len(differing)
            if differing and len(self._examples) < EXAMPLES_MAX:
                self._examples += self._contents.keys(sorted(differing))[: EXAMPLES_MAX - len(self._examples)]
            if self._dry_run:
                yield from self._name(self._contents.lacked(differing))
                continue
            lacked, highest = self._unfilled(differing), self._store.key_horizons().highest
            # Of keys that may never have come here the horizon isn't the context.
            for hashes, absent in ((sorted(lacked), {}), (sorted(differing - lacked), highest)):
                for at in range(0, len(hashes), OFFERED_MAX):
                    yield from self._exchange(hashes[at : at + OFFERED_MAX], absent)

    def _unfilled(self, hashes: set[int]) -> set[int]:
        """Those of the hashes whose keys may belong to an unfilled leaf."""
        unfilled = PartitionSet(self._store.unfilled_partitions(LEAF_BITS), LEAF_BITS)
        if self._contents.placement != self._store.placement and any(unfilled.bitmap):
            return hashes  # a hash does not tell the leaf under the store's own rule
        return {each for each in hashes if each >> (64 - LEAF_BITS) in unfilled}

    def _descend(self, prefixes: Numbers, bits: int, differing: set[int]) -> _Talk[Numbers]:
        """Ask about nodes: the children that differ. Of nodes whose items are listed, these go to `differing`."""
        found = []
        for nodes in _chunks(prefixes, NODES_MAX):
            answer = _expect((yield Ask(bits, nodes)), Digests)
            if answer.bits != bits or answer.prefixes != nodes:
                raise ProtocolError("malformed answer: it is about other nodes than were asked about")
            if bits < LEAF_BITS and answer.lists:
                raise ProtocolError("malformed answer: it lists the items of a node above the leaves")
            if answer.lists:
                differing |= self._compare_listed(answer)
            summed = [node for index, node in enumerate(nodes) if index not in answer.lists]
            if bits >= _LISTED_BITS and summed:
                raise ProtocolError("malformed answer: a node this small must be listed")
            children = children_of(summed, bits, finer := child_bits(bits))
            found += differing_ranges(children, self._contents.sums(children, finer), answer.sums)
        return found

    def _compare_listed(self, answer: Digests) -> set[int]:
        """The hashes that differ in the nodes whose items an answer lists."""
        nodes = [answer.prefixes[index] for index in answer.lists]
        mine, theirs = set[tuple[int, ...]](), set[tuple[int, ...]]()
        for node, own, listed in zip(
            nodes, self._contents.counted(nodes, answer.bits), answer.lists.values(), strict=True
        ):
            if own != listed:
                items = list(ITEM.iter_unpack(listed))
                if any((item[0] ^ node) >> (64 - answer.bits) for item in items):
                    raise ProtocolError("malformed answer: an item lies outside of its node")
                mine.update(ITEM.iter_unpack(own))
                theirs.update(items)
        differing = {item[0] for item in mine ^ theirs}
        self._counts["only_here"] += len(differing.difference(item[0] for item in theirs))
        self._counts["only_there"] += len(differing.difference(item[0] for item in mine))
        return differing

    def _exchange(self, hashes: list[int], horizon: dict[int, int]) -> _Talk[None]:
        """Join the states of the keys with these hashes, both ways; `horizon` is the context of absent ones."""
        keys = self._contents.keys(hashes)
        held = exchange.contexts(self._store, keys)
        offers = {key: context for key, context in zip(keys, held, strict=True) if context}
        answer = _expect((yield Offer(hashes, offers, horizon)), States)
        again = yield from self._join(answer)
        if len(keys) < len(hashes):
            self._note_others(answer, keys)
        # Of a key that was collected here, the state is that nothing is left of it.
        if not horizon and not set(answer.wanted) <= offers.keys():
            raise ProtocolError("malformed answer: it wants keys that weren't offered")
        wanted, left = ([key for key in each if key not in self._withheld] for each in (answer.wanted, answer.left))
        while wanted or left or again:
            if again:
                yield Push(b"", [])  # makes the responder drop the state that it has resumed
                left = again + [key for key in left if key not in again]
            batch, taken = yield from self._outbox.collect(wanted)
            self._counts["sent"] += taken
            fetched, left = left[:OFFERED_MAX], left[OFFERED_MAX:]
            answer = _expect((yield Push(batch, fetched)), States)
            again = yield from self._join(answer)
            if restarts := self._outbox.has_resumed and list(answer.wanted) == wanted[:1] != []:
                self._outbox.release()
                self._counts["sent"] -= taken
            else:
                wanted = wanted[taken:]
            fewer = answer.batch or len(answer.left) < len(fetched)
            if (answer.wanted and not restarts) or not set(answer.left) <= set(fetched) or (fetched and not fewer):
                raise ProtocolError("malformed answer: it brings nothing of what was asked for")
            left = list(answer.left) + left

    def _name(self, lacked: list[int]) -> _Talk[None]:
        """Ask for some of the keys with these hashes, of which none is here, to know their names."""
        if hashes := lacked[: EXAMPLES_MAX - len(self._others)]:
            self._note_others(_expect((yield Offer(hashes, {})), States), [])

    def _note_others(self, answer: States, keys: list[bytes]) -> None:
        """Take names from the answer to an offer; `keys` are those that were here."""
        if room := EXAMPLES_MAX - len(self._others):
            states = exchange.keys_of(decode_batch(answer.batch).body, room + len(keys)) if answer.batch else []
            known = set(keys)
            self._others += [key for key in dict.fromkeys([*states, *answer.left]) if key not in known][:room]

    def _join(self, answer: States) -> Generator[None, Any, list[bytes]]:
        count, refusals, again = yield from _join(self._store, answer.batch, self._scope, self.recorded)
        self._counts["joined"] += count
        for key, refusal in refusals.items():
            self._refused.add(partition := self._store.placement.partition_of(key, self._bits))
            if refusal > 1:
                self._unapplied.add(partition)
        return again


class Responder:
    """The side that answers. Any message may be the last one; nothing is kept that matters but for speed, and what
    the first message says: whether the conversation is thorough, and its placement rule. See `Initiator` for the
    arguments.

    Not thread-safe; the store may be used by others meanwhile.
    """

    def __init__(
        self, store: Store | Operations, withheld: KeyFilter = NO_KEYS, received: dict[int, int] | None = None
    ) -> None:
        self._store = store = _internal(store)
        self._withheld = withheld
        self._contents = Contents(store, WHOLE_KEY, withheld)
        self._outbox = StateStream(store, STATES_BYTES, received)
        self._entries_outbox = StateStream(store, STATES_BYTES, of_system=True)
        self._scope = object()  # of the parts that it receives
        self.recorded = False  # as in `Initiator`

    def receive(self, data: bytes) -> bytes:
        """Take a message; the answer.

        Raises ProtocolError when it is malformed, ClockDriftError when it has states with timestamps too
        far ahead; nothing of it was joined then.
        """
        return finished(self.portions(data))

    def portions(self, data: bytes) -> Portions[bytes]:
        """`receive`, portion by portion."""
        message = decode_message(data)
        if isinstance(message, Root):
            self._contents = Contents(self._store, message.placement, self._withheld)
        match message:
            case Root(_, partitions, bits, None):
                if partitions:
                    yield from self._contents.prepare_sums(partitions, bits)
                answer: Message = Root(self._contents.root(partitions, bits))
            case Root(_, partitions, bits, Horizon() as horizon):
                own = self._store.key_horizons()
                yield from self._contents.sum_up(partitions, bits, horizon | own)
                answer = Root(self._contents.root(partitions, bits), horizon=own)
            case Ask():
                answer = yield from self._digests(message)
            case Offer():
                answer = yield from self._offered(message)
            case Push():
                _, _, again = yield from _join(self._store, message.batch, self._scope, self.recorded)
                answer = yield from self._states([key for key in message.fetch if key not in self._withheld], again)
            case Entries():
                answer = yield from self._entries(message)
            case _:
                raise ProtocolError(f"malformed message: a {type(message).__name__} is an answer, not a question")
        return encode_message(answer)

    def _entries(self, asked: Entries) -> Portions[States]:
        names = []
        for at, name in enumerate([name for name, _ in system_items(self._store) if name >= asked.first], 1):
            written = self._store.system_write(name)
            if written and written[0] in asked.since and written[1] >= asked.since[written[0]]:
                names.append(name)
            if at % OFFERED_MAX == 0:
                yield
        batch, taken = yield from self._entries_outbox.collect(names[:OFFERED_MAX])
        return States(batch, [], names[taken : taken + 1])

    def _digests(self, ask: Ask) -> Portions[Digests]:
        if len(ask.prefixes) > NODES_MAX:
            raise ProtocolError(f"a message asks about {len(ask.prefixes)} nodes; the limit is {NODES_MAX}")
        lists = {}
        if ask.bits < LEAF_BITS:
            yield from self._contents.prepare_sums()
        else:
            yield from self._contents.scan(ask.prefixes, anew=ask.bits == LEAF_BITS)
            lists = {
                index: items
                for index, items in enumerate(self._contents.counted(ask.prefixes, ask.bits))
                if len(items) <= LISTED_MAX * ITEM.size or ask.bits >= _LISTED_BITS
            }
        summed = [node for index, node in enumerate(ask.prefixes) if index not in lists]
        finer = child_bits(ask.bits)
        return Digests(ask.bits, ask.prefixes, lists, self._contents.sums(children_of(summed, ask.bits, finer), finer))

    def _offered(self, offer: Offer) -> Portions[States]:
        if len(offer.hashes) > OFFERED_MAX:
            raise ProtocolError(f"a message offers {len(offer.hashes)} hashes; the limit is {OFFERED_MAX}")
        yield from self._contents.scan(offer.hashes)
        offered = [key for key in offer.keys if key not in self._withheld]
        others = [key for key in self._contents.keys(offer.hashes) if key not in offer.keys]
        wanted: list[bytes] = []
        give: list[bytes] = []
        keys = others + offered
        collects = offer.horizon or self._store.key_horizons()
        for key, held in zip(keys, exchange.contexts(self._store, keys), strict=True):
            theirs = offer.keys.get(key, offer.horizon)
            order = compare(held, theirs)
            # Behind a horizon contexts don't tell who knows more: a late write may have met a delete on one side only.
            if (collects and theirs) or order in ("before", "concurrent"):
                wanted.append(key)
            if collects or order in ("after", "concurrent"):
                give.append(key)
        return (yield from self._states(give, wanted))

    def _states(self, keys: list[bytes], wanted: list[bytes]) -> Portions[States]:
        batch, taken = yield from self._outbox.collect(keys)
        return States(batch, wanted, keys[taken:])


def _join(
    store: Store, packed: bytes, scope: object, recorded: bool
) -> Generator[None, Any, tuple[int, dict[bytes, int], list[bytes]]]:
    """Join and commit the states or parts of a message.

    Returns their number, the refusals of fences by key, and the key whose state has to start again, if any: its sender
    has skipped parts that this store has dropped since.
    """
    if not packed:
        return 0, {}, []
    batch = decode_batch(packed)
    if batch.kind != STATES:
        raise ProtocolError("malformed message: its batch is not one of states; nothing of it was joined")
    if exchange.lacks_earlier_parts(store, batch.body):
        return 0, {}, exchange.keys_of(batch.body, 1)
    while isinstance(
        joined := exchange.join_state_batch(store, batch.body, batch.count, scope, True, recorded), Joining
    ):
        while joined.step():
            yield
    store.commit_log()
    return batch.count, joined[2], []


def _expect[M: (Root, Digests, States)](message: Message, wanted: type[M]) -> M:
    if not isinstance(message, wanted):
        raise ProtocolError(f"a {type(message).__name__} came in answer; expected was a {wanted.__name__}")
    return message


def _chunks[T: (Numbers, bytes)](whole: T, size: int) -> Iterator[T]:
    for at in range(0, len(whole), size):
        yield whole[at : at + size]


def _internal(store: Store | Operations) -> Store:
    return store._writer() if isinstance(store, Operations) else store


def sync(a: Operations, b: Operations) -> Reconciled:
    """Bring two open stores to hold the same: by their changes, and then by reconciliation.

    What others write meanwhile may be in or not. A store that is behind the other's log, or lacks what the other
    may have collected, gets a resync. At the end both report, for `Database.collect`.
    Raises ClockDriftError when the clocks are too far apart, ProtocolError when the stores share an origin, TypeError
    for anything but open stores: snapshots are read-only.
    """
    for store in (a, b):
        if not isinstance(store, Operations):
            raise TypeError(f"{store!r} isn't an open store: give what everwrite.open returned")
    a, b = a._writer(), b._writer()
    pairs = ((a, b), (b, a))
    # Once a store has taken a resync, its log serves nobody who lacks what was there before: streams come first.
    for sender, receiver in sorted(pairs, key=lambda pair: not covers(pair[1].applied, pair[0].key_horizons().highest)):
        _catch_up(sender, receiver)
    asking, answering = Initiator(a), Responder(b)
    message: bytes | None = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))
    for sender, receiver in pairs:
        sender.report()
        _catch_up(sender, receiver)
    return asking.result


def _catch_up(sender: Database, receiver: Database) -> None:
    """Apply what the receiver lacks. A resync takes one scan, where reconciliation would look up each key."""
    sender.note_log_reader()
    sender.commit()
    if not covers(receiver.applied, sender.key_horizons().highest):
        for states in sender.resync_batches(receiver.applied):
            receiver.apply(states)
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)
