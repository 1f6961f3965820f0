"""What becomes of values that are written concurrently, by bucket, as one node knows it: by its own configuration, and
by that of all regions (global_config.py), which wins.

The latter is the same everywhere once it has come; until then it doesn't matter that it isn't, since what stores hold
doesn't depend on it.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from everwrite.bindings.siblings import POLICIES
from everwrite.crdt.buckets import Buckets
from everwrite.errors import ConfigError

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig

__all__ = [
    "CUSTOM",
    "Policies",
    "Policy",
    "allowed_resolvers",
    "check_policy",
    "configured_policies",
    "stored_policies",
]

CUSTOM: Final = "custom"
_EARLIER: Final = b"bucket/"


class Policy(msgspec.Struct, array_like=True, frozen=True):
    """A bucket's conflict policy. `name` is one of POLICIES, or empty to inherit that of the next shorter prefix.
    `resolver` is the module:function of the policy "custom"."""

    name: str
    resolver: str = ""


def allowed_resolvers(configured: Mapping[bytes, Policy], resolvers: Collection[str]) -> list[str]:
    """The handlers that a node may run: those that its settings list, and those of its configured buckets."""
    return sorted({*resolvers, *(each.resolver for each in configured.values() if each.resolver)})


def configured_policies(config: NodeConfig) -> dict[bytes, Policy]:
    """The policies in a node's own settings, by prefix."""
    return {b.prefix.encode(): Policy(b.policy, b.resolver or "") for b in config.buckets if b.policy is not None}


class Policies:
    """The policy of each bucket. Only `resolvers` may be chosen: a name from elsewhere must not load other code.

    The `followers` are called after each change.
    """

    def __init__(self, store: Database, configured: Mapping[bytes, Policy], resolvers: Collection[str]) -> None:
        self.followers: list[Callable[[], object]] = []
        # Whether handlers run; else what they would resolve is kept. Takes effect with `refresh`.
        self.handlers = True
        self._told: Mapping[bytes, Policy] = {}
        self._store = store
        self.resolvers = allowed_resolvers(configured, resolvers)
        self._configured = dict(configured)
        self._last: tuple[bool, Mapping[bytes, Policy]] | None = None
        self._policies: dict[bytes, Policy] = {}
        # Both at once, since threads ask for them.
        self._prefixes: tuple[list[bytes], Buckets] = [b""], Buckets({})
        self.refresh()

    def follow(self, told: Mapping[bytes, Policy]) -> None:
        """Go by the policies of the cluster-wide configuration."""
        self._told = dict(told)
        self.refresh()

    def refresh(self) -> None:
        """Apply a change of `handlers`, or of the stored policies."""
        # What releases without a configuration of all regions have set holds until that says otherwise: as `lww` these
        # buckets would lose values.
        told = stored_policies(self._store) | dict(self._told)
        if (self.handlers, told) == self._last:
            return
        self._last = self.handlers, told
        self._policies = {
            prefix: self._allowed(each) for prefix, each in {**self._configured, **told}.items() if each.name
        }
        prefixes = [b"", *sorted(self._policies)]
        self._prefixes = prefixes, Buckets({prefix: number for number, prefix in enumerate(prefixes) if number})
        self._store.set_policies({prefix: each.name for prefix, each in self._policies.items()})
        for follower in self.followers:
            follower()

    def bucket_of(self, key: bytes) -> bytes:
        """The prefix whose policy holds for a key; empty: none has one."""
        prefixes, buckets = self._prefixes
        return prefixes[buckets.level_of(key)]

    def _allowed(self, policy: Policy) -> Policy:
        """A policy that another node has let through, as this one may go by it: if it can't, everything is kept."""
        runs = not policy.resolver or (self.handlers and policy.resolver in self.resolvers)
        return policy if runs and policy.name in POLICIES else Policy("siblings")

    def policy_of(self, key: bytes) -> Policy:
        """The policy that holds for a key."""
        return self._policies.get(self.bucket_of(key), Policy("lww"))

    @property
    def resolves(self) -> bool:
        """Whether any bucket has a handler."""
        return any(each.name == CUSTOM for each in self._policies.values())

    def resolvers_used(self) -> set[str]:
        """The handlers of all buckets."""
        return {each.resolver for each in self._policies.values() if each.resolver}

    def shown(self) -> list[dict[str, Any]]:
        """Every bucket with a policy, see docs/reference/http.md."""
        self.refresh()
        return [
            {
                "prefix": prefix.decode(errors="backslashreplace"),
                "policy": each.name,
                "resolver": each.resolver or None,
            }
            for prefix, each in sorted(self._policies.items())
        ]


def stored_policies(store: Database) -> dict[bytes, Policy]:
    """The policies that releases without cluster settings have stored, by prefix."""
    return {name.removeprefix(_EARLIER): _policy_of(entry) for name, entry in store.system_items(_EARLIER)}


def _policy_of(entry: bytes) -> Policy:
    """What an earlier release has written; of what can't be understood everything is kept."""
    try:
        return msgspec.msgpack.decode(entry, type=Policy)
    except msgspec.MsgspecError:
        return Policy("siblings")


def check_policy(prefix: bytes, policy: Policy, resolvers: Iterable[str]) -> None:
    """Raise ConfigError that says what is wrong with a policy; nothing if it may be used."""
    where = f"bucket {prefix.decode(errors='backslashreplace')}"
    if policy.name and policy.name not in POLICIES:
        raise ConfigError(f"{where}: the policy {policy.name!r} must be one of {', '.join(POLICIES)}")
    if (policy.name == CUSTOM) != bool(policy.resolver):
        raise ConfigError(f"{where}: the policy {CUSTOM} needs a resolver, module:function; other policies take none")
    if policy.resolver and policy.resolver not in resolvers:
        known = ", ".join(resolvers) or "none"
        raise ConfigError(
            f"{where}: the resolver {policy.resolver!r} isn't among those that this node's configuration allows "
            f"({known}): name it in `resolvers` on every node first"
        )
