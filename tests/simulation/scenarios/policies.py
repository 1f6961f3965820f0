"""Regions whose clients write registers, while the policies of their buckets change.

In the end every region holds exactly the writes that no later one has seen, whatever was the policy when and where they
were made, and answers as the last policy says. Handlers throw dice: what they say is nobody's state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from everwrite.errors import Behind, SiblingsError, StorageError
from everwrite.server.common.settings.policies import CUSTOM, Policies, Policy
from tests.reference.replica import Replica
from tests.reference.siblings import policy_write, siblings_left
from tests.reference.vocabulary import Dot, Kind, Vector, covers
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import Scenario

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk

KEYS = (b"s:1", b"s:2", b"t:1")
PREFIXES = (b"s:", b"s:2", b"t:")
ENTRIES = b"policy/"
HANDLER = "dice:throw"
POLICIES = (Policy("lww"), Policy("siblings"), Policy(CUSTOM, HANDLER), Policy(""))


class Looked(NamedTuple):
    """What a client got with the values of a key: the context, and the writes that it stands for."""

    key: bytes
    context: Mapping[int, int]
    seen: frozenset[Dot]


class PolicyReplica(Replica):
    """A store whose keys hold siblings."""

    def write(self, key: bytes, value: bytes | None, *, kept: bool, looked: Looked | None = None) -> None:
        """Write a value, or delete the key; `looked`: in the place of that alone."""
        database = self.store.database
        observed = self.seen_dots(key) if looked is None else looked.seen
        before = self.store.last_timestamp
        try:
            if value is None:
                database.delete(key)
            elif looked is None:
                database.put(key, value)
            else:
                database.resolve(key, value, looked.context)
        finally:
            # Also of an operation that failed the update may have been issued: its outcome is unknown.
            after = self.store.last_timestamp
            if after > before:
                dot = Dot(after, self.store.origin)
                self.history.of_key(key)[dot] = policy_write(key, value, dot, observed, kept=kept)

    def look(self, key: bytes) -> Looked:
        """What a client gets. What others had seen whose writes are in its context, they take away themselves."""
        context = self.store.database.siblings(key).context
        return Looked(key, context, frozenset(dot for dot in self.seen_dots(key) if covers(context, dot)))

    def held(self, key: bytes) -> list[tuple[Dot, bytes]]:
        """The siblings that the store has."""
        return [(Dot(each.timestamp, each.origin), each.value) for each in self.store.database.siblings(key).values]

    def check(self, key: bytes) -> None:
        """The store holds what the history says, and maybe something older until the rest has come.

        A change names what it takes away, which leaves out what was gone already where it was made. And where only the
        newest stays, an older one goes as soon as a change names the newest, which may be yet to come.
        """
        held, seen = dict(self.held(key)), self.seen(key)
        wanted = {effect.dot for effect in siblings_left(seen) if effect.kind is Kind.MULTI}
        assert wanted <= held.keys() <= {effect.dot for effect in seen}, f"{key!r} on {self.store.origin:#x}: {held}"

    def check_last(self, key: bytes) -> None:
        """The same, when nothing is to come any more."""
        held, wanted = self.held(key), [(each.dot, each.values[0]) for each in siblings_left(self.seen(key))]
        assert held == wanted, f"{key!r} on {self.store.origin:#x} holds {held!r}, but must hold {wanted!r}"


class PolicyNode(Node):
    """A node that follows the policies."""

    policies: Policies

    def make_replica(self) -> Any:
        self.policies = Policies(self.store.database, {b"s:": Policy("siblings")}, [HANDLER])
        self.follow_policies()
        replica = PolicyReplica(self.store, self.history, self.pulled)
        replica.restarted()
        return replica

    def follow_policies(self) -> None:
        """Go by what the log says: it comes to each node when it comes."""
        told = {
            name.removeprefix(ENTRIES): msgspec.msgpack.decode(entry, type=Policy)
            for name, entry in self.store.database.system_items(ENTRIES)
        }
        self.policies.follow(told)

    def set_policy(self, prefix: bytes, policy: Policy) -> None:
        """Have a policy hold everywhere."""
        self.store.database.system_set(ENTRIES + prefix, msgspec.msgpack.encode(policy))
        self.store.database.commit()
        self.follow_policies()

    def change(self, what: str, operation: Callable[[], object]) -> None:
        """Run what may write, and send it off. Raises StorageError, and then the node is down."""
        now = self.enter()
        try:
            operation()
        except StorageError as error:
            self.fail(error)
            raise
        self.world.tell(f"{self.name} {what} at {self.store.last_timestamp}")
        self.perform(self.replicator.local_write(now))


class PoliciesScenario(Scenario):
    """One run, made from a seed."""

    nodes: list[PolicyNode]  # type: ignore[assignment]

    def __init__(self, *arguments: Any) -> None:
        self.looked: list[Looked] = []
        self.written = 0
        super().__init__(*arguments)

    def make_node(self, disk: Disk) -> Node:
        return PolicyNode(self.world, self.network, self.history, disk)

    def operate(self) -> None:
        """What a client does, or somebody who changes a policy."""
        node = self.random.choice(self.nodes)
        if not node.up:
            return
        issued = node.store.last_timestamp
        try:
            self.random.choice(OPERATIONS)(self, node, self.random.choice(KEYS))
        except StorageError:
            return  # the outcome is unknown, and the node is down
        dot = Dot(node.store.last_timestamp, node.store.origin)
        if node.up and node.store.durability == "always" and dot.timestamp > issued:
            self.promised.append(dot)

    def value(self) -> bytes:
        """One that nobody has written before, or often the same."""
        self.written += 1
        return b"same" if self.random.random() < 0.1 else b"%d" % self.written

    def write(self, node: PolicyNode, key: bytes) -> None:
        kept = node.policies.policy_of(key).name in ("siblings", CUSTOM)
        self.world.count("writes")
        node.change(f"writes {key!r}", partial(node.replica.write, key, self.value(), kept=kept))

    def delete(self, node: PolicyNode, key: bytes) -> None:
        node.change(f"deletes {key!r}", partial(node.replica.write, key, None, kept=False))

    def look(self, node: PolicyNode, key: bytes) -> None:
        node.enter()
        self.looked.append(node.replica.look(key))

    def resolve(self, node: PolicyNode, key: bytes) -> None:
        """Write what a handler made of the siblings, or somebody who looked long ago, wherever that was."""
        if not self.looked or self.random.random() < 0.3:
            self.look(node, key)
        looked = self.random.choice(self.looked[-5:])
        try:
            node.change(
                f"resolves {looked.key!r}",
                partial(node.replica.write, looked.key, self.value(), kept=True, looked=looked),
            )
            self.world.count("resolved")
        except Behind:
            self.world.count("behind")

    def throw(self, node: PolicyNode, key: bytes) -> None:
        """A client reads what a handler without a rule says; some write it back."""
        node.enter()
        # Few keys have a handler and a value at the same time, so aim at one.
        handled = [each for each in KEYS if node.policies.policy_of(each).name == CUSTOM]
        key = next((each for each in handled if node.store.database.siblings(each).values), key)
        found = node.store.database.siblings(key)
        if node.policies.policy_of(key).name == CUSTOM and found.values:
            value = self.random.choice(found.values).value
            if self.random.random() < 0.3:
                looked = node.replica.look(key)
                node.change(f"throws {key!r}", partial(node.replica.write, key, value, kept=True, looked=looked))
            self.world.count("thrown")

    def set_policy(self, node: PolicyNode, _key: bytes) -> None:
        prefix, policy = self.random.choice(PREFIXES), self.random.choice(POLICIES)
        self.world.count("policies")
        node.change(f"has {policy} for {prefix!r}", partial(node.set_policy, prefix, policy))

    def refresh(self, node: PolicyNode, _key: bytes) -> None:
        node.enter()
        node.follow_policies()

    def check_keys(self, _applied: Vector, _now_ms: int) -> None:
        for node in self.nodes:
            node.follow_policies()
            assert node.policies.shown() == self.nodes[0].policies.shown()
            for key in KEYS:
                node.replica.check_last(key)
                left = node.replica.held(key)
                assert left == self.nodes[0].replica.held(key)
                self.world.count("siblings", len(left) > 1)
                try:
                    shown = node.store.database.get(key)
                except SiblingsError:
                    assert node.policies.policy_of(key).name != "lww"
                    assert len({value for _, value in left}) > 1
                else:
                    assert shown == (left[-1][1] if left else None)


OPERATIONS: tuple[Callable[[PoliciesScenario, PolicyNode, bytes], None], ...] = (
    *(PoliciesScenario.write,) * 6,
    *(PoliciesScenario.resolve,) * 4,
    *(PoliciesScenario.look,) * 2,
    *(PoliciesScenario.set_policy,) * 2,
    *(PoliciesScenario.refresh,) * 3,
    PoliciesScenario.throw,
    PoliciesScenario.delete,
)
