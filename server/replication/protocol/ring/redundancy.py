"""Whether a region can do without the store of one of its nodes. Sans-I/O."""

from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["is_dispensable", "need_for"]


def is_dispensable(membership: Membership, now: float) -> bool:
    """Whether the region can do without this node's own store."""
    return membership.ring is not None and not need_for(membership, now, membership.identity.node, membership.ring)


def need_for(membership: Membership, now: float, node: str, ring: Ring) -> str:
    """Why the region may need the store of `node`. Empty if every quorum has a complete replica that is up."""
    # A link stays open for seconds after its peer has fallen silent.
    silent = {
        each.node for each in membership.members() if each.receiver and each.receiver.failure.suspected_at() <= now
    }
    heard = membership.heard() - silent - {node}
    filled = {name: state.filled for name, state in membership.states.items() if name in heard}
    for partition in ring.holdings(node):
        replicas = ring.read_set(partition)
        lacking = {name for name in replicas if partition not in filled.get(name, ())}
        if node in replicas and len(lacking) >= quorum_of(len(replicas)):
            others = ", ".join(sorted(lacking - {node}))
            return f"down or catching up: {others}"[:1000] if others else "some partitions have no other replica"
    return ""
