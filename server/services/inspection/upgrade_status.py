"""The progress of an upgrade, from the nodes' reports. Sans-I/O."""

from collections.abc import Mapping

import msgspec

from everwrite.server.common.settings.global_config import WITNESS_NODE
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE
from everwrite.server.replication.protocol.wire.messages import Basis
from everwrite.server.services.inspection.cluster_status import NodeReport, refusal_of

__all__ = ["UpgradeStatus", "upgrade_status"]


class NodeVersion(msgspec.Struct, frozen=True):
    """The versions of a node, which is named as REGION/NODE. They are null if it does not report.

    The witness is REGION/@witness, and has no cluster version.
    """

    node: str
    release: str | None
    cluster_version: str | None


class UpgradeStatus(msgspec.Struct, frozen=True):
    """The state of an upgrade. `cluster_version` is the lowest that a node reports, `release` the newest that runs.

    `obstacles` prevent finalizing. `notice` gives the state and the next step, and is empty once `finalized`.
    """

    cluster_version: str
    release: str
    finalized: bool
    nodes: list[NodeVersion]
    obstacles: list[str]
    notice: str


def upgrade_status(reports: Mapping[str, NodeReport | str]) -> UpgradeStatus:
    """The status, given each node's report or the reason why there is none. At least one node must have reported."""
    answered = [report for report in reports.values() if isinstance(report, NodeReport)]
    release = max(RELEASE, *(report.release for report in answered))
    lowest, highest = (pick(report.cluster_version for report in answered) for pick in (min, max))
    nodes, obstacles = [], []
    for name, report in sorted(reports.items()):
        if isinstance(report, str):
            nodes.append(NodeVersion(name, None, None))
            if refusal := refusal_of(name, reports):
                obstacles.append(f"{name} is refused: {refusal.message}")
            else:
                obstacles.append(f"{name} does not report ({report}): start it, or remove it from the cluster")
        else:
            nodes.append(NodeVersion(name, str(report.release), str(report.cluster_version.release)))
            if report.release < release:
                obstacles.append(f"{name} runs release {report.release}: upgrade it")
            elif report.read_only:
                obstacles.append(f"{name} cannot write to its disk: see `everwrite status`")
    if witness := min((each.witness for each in answered if each.witness), key=lambda x: bool(x.error), default=None):
        name, runs = f"{witness.region}/{WITNESS_NODE}", ".".join(witness.software.split(".")[:2])
        nodes.append(NodeVersion(name, None if witness.error else runs, None))
        if witness.error:
            obstacles.append(f"the witness {witness.region} does not report ({witness.error}): start it, or remove it")
        elif runs == str(PREVIOUS_RELEASE) != str(release):
            obstacles.append(f"the witness {witness.region} runs release {runs}: upgrade it")
    if lowest.release == release:
        notice, obstacles = "", []
    elif highest.release == release:
        notice = f"cluster version {release} has not reached every node yet"
    elif highest.basis is Basis.NEW:
        notice = "these nodes are new: they get their cluster version once the other nodes have connected"
    else:
        when = f"Once all nodes run {release}, end" if obstacles else "End"
        notice = (
            f"the upgrade to {release} is not finalized: any node can return to release {lowest.release}. "
            f"{when} it with `everwrite upgrade finalize`"
        )
    return UpgradeStatus(str(lowest.release), str(release), lowest.release == release, nodes, obstacles, notice)
