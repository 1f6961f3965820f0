"""The setting `ordering`: which keys have a home for their ordered commands."""

import shlex
from typing import Final, NamedTuple

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.common.settings.global_settings import Settings

__all__ = ["UNORDERED", "WITHOUT_WITNESS", "Ordering", "local_order_hint", "ordering_in"]

WITHOUT_WITNESS: Final = (
    "With two regions and no witness, the loss of their home stops locks, pops and scripts until an operator moves it. "
    "Add a witness for automatic failover."
)


class Ordering(NamedTuple):
    """Whether ordered commands run at a home. A bucket's choice comes first, then the database's, then the default."""

    default: bool
    databases: tuple[tuple[int, bool], ...] = ()
    buckets: tuple[tuple[bytes, bool], ...] = ()  # sorted

    def orders(self, number: int, name: bytes) -> bool:
        """Whether a key, as the clients of a database name it, has a home for them."""
        covering = [ordered for prefix, ordered in self.buckets if name.startswith(prefix)]
        return covering[-1] if covering else dict(self.databases).get(number, self.default)

    @property
    def is_used(self) -> bool:
        """Whether any key has."""
        return self.default or any(ordered for _, ordered in (*self.databases, *self.buckets))


UNORDERED: Final = Ordering(default=False)


def ordering_in(settings: Settings, default: str) -> Ordering:
    """`default`: the node's own setting."""
    chosen = {
        path.removesuffix(".ordering"): at == "home" for path, at in settings.items() if path.endswith(".ordering")
    }
    buckets = [(path.partition(".")[2].encode(), at) for path, at in chosen.items() if path.startswith("buckets.")]
    return Ordering(
        chosen.get("replication", default == "home"),
        tuple((number, chosen[path]) for number in range(DATABASES) if (path := f"databases.{number}") in chosen),
        tuple(sorted(buckets)),
    )


def local_order_hint(prefix: str) -> str:
    """The command that ends the round trips of a prefix, and what it gives up."""
    setting = shlex.quote(f"buckets.{prefix}.ordering=local")
    return f"`everwrite config set {setting}` ends them; two regions can then take the same lock, job or token"
