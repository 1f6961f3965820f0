"""Where the nodes take clients: what each tells the others of it, so that a load balancer can be told all from one.

The ring has only the addresses for other nodes. So a node says where it takes clients when others ask for its health. A
node without data is asked by nobody: it says so when it asks itself. Of nodes with data what comes with a question
doesn't count, for it may be from a process that still runs where the node was before; the link to a node leads to where
it is.
"""

from typing import Final

import msgspec

__all__ = ["AddressBook", "Listeners", "Question", "Roster"]

# Far more than a cluster has; others must not be able to fill the memory with names.
NODES_MAX: Final = 10_000


class Listeners(msgspec.Struct, array_like=True, frozen=True):
    """Each `HOST:PORT`; without the host it is where other nodes reach this one, and empty: there is none.

    `clients` is where Redis clients are told to go, which may be in front of the node; empty: not known. `cluster`
    and `sentinel` are the same for those ports; without a host they have that of the node's other clients.
    """

    redis: str = ""
    http: str = ""
    agent_check: str = ""
    clients: str = ""
    cluster: str = ""
    sentinel: str = ""


class Roster(msgspec.Struct, array_like=True, frozen=True):
    """A region as Sentinel clients are told of it: its leader (empty: none), and its data nodes.

    `nodes` has the host, the Redis port and the liveness of each. A node that does not know its host leaves it empty.
    `sentinels` has `Listeners.sentinel` of the nodes that have one.
    """

    leader: str
    nodes: dict[str, tuple[str, int, bool]]
    sentinels: dict[str, str] = {}


class Question(msgspec.Struct, array_like=True, frozen=True):
    """A request for a health report, with what the asking node says of itself.

    `known`: the digest of the last answer. `troubled` and `suspects` are the alarms of polling.py.
    """

    region: str
    node: str
    listeners: Listeners
    stores: bool = True
    known: bytes = b""
    troubled: bool = False
    suspects: tuple[str, ...] = ()


def _shown(listeners: Listeners) -> dict[str, str]:
    return {
        name: value
        for name, value in msgspec.structs.asdict(listeners).items()
        if value or name not in ("cluster", "sentinel")
    }


class AddressBook:
    """What a node knows of all nodes' listeners, its own among them."""

    def __init__(self, region: str, node: str) -> None:
        self._own = region, node
        self._known: dict[tuple[str, str], Listeners] = {}

    @property
    def own(self) -> Listeners | None:
        """This node's; None until it listens."""
        return self._known.get(self._own)

    @own.setter
    def own(self, listeners: Listeners) -> None:
        self._known[self._own] = listeners

    def of(self, region: str, node: str) -> Listeners | None:
        """A node's listeners, as it last announced them; None if it has not."""
        return self._known.get((region, node))

    def heard(self, question: Question) -> None:
        """Take the listeners of a node that asks, if nobody asks it."""
        if not question.stores:
            self.note((question.region, question.node), question.listeners)

    def note(self, place: tuple[str, str], listeners: Listeners | None) -> None:
        """A node, by region and name, has said where it listens."""
        if listeners is not None and place != self._own and (place in self._known or len(self._known) < NODES_MAX):
            self._known[place] = listeners

    def shown(self) -> list[dict[str, str]]:
        """What /v1/listeners shows."""
        return [
            {"region": region, "node": node, **_shown(listeners)}
            for (region, node), listeners in sorted(self._known.items())
        ]
