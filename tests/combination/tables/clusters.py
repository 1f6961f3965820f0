"""The clusters that a run can start with."""

from dataclasses import dataclass

REGIONS = {"1": 1, "2": 2, "3": 3, "4": 4}
# The nodes of the first regions. Further regions have one, which keeps a run affordable.
LAYOUTS = {"single": (1,), "replicated": (3,), "twice replicated": (3, 3), "sharded": (4,)}
TOPOLOGIES = {"mesh": "mesh", "hub": "hub: r1, r2", "hierarchical": "hierarchical: r0; r1, r2"}
TRANSPORTS = ("direct", "wide area", "kafka")
RELEASES = ("current", "mixed")
CONSUMERS = ("feed", "sink")
WITNESSES = ("absent", "present")
# Of a node in the first region, from the first step to the last.
LASTING_CUTS = ("leader's uplink", "gateway's uplink", "one link")
REPLICAS = 3
# The rows that a plan with default settings may draw. Each of its regions has three nodes.
DEFAULT_ROWS = {
    "regions": ("2", "3"), "layout": ("replicated",), "topology": ("mesh",), "transport": ("direct", "wide area"),
    "release": ("current",), "consumer": ("feed",), "policy": ("lww",),
}  # fmt: skip


@dataclass(frozen=True)
class Shape:
    """What the preconditions of operations and faults know about the cluster before a step."""

    regions: int
    nodes: int  # of the first region, where rings change and single nodes fail
    direct: bool
    mixed: bool
    finalized: bool
    homed: bool
    automatic: bool
    regional: bool
    was_sharded: bool
    witness: bool
