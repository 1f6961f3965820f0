"""What the checks of `problems.PROBLEMS` share. They read the document of `GET /v1/cluster`."""

from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

__all__ = [
    "NO_WITNESS_SETTING",
    "REFUSAL_ADVICE",
    "START",
    "Detector",
    "Finding",
    "absent_nodes",
    "bring_back",
    "described",
    "each_node",
    "link_fault",
    "refusal_advice",
    "refusal_between",
    "rough_duration",
]

# In a problem's advice, it becomes the result of `bring_back`.
START: Final = "start {nodes}"
# Why a data node does not reach the witness that other nodes have.
NO_WITNESS_SETTING: Final = "its settings name no witness"
# By the kind of a refusal.
REFUSAL_ADVICE: Final = {
    "certificate": "give {node} and its peers certificates of one authority that have not expired and name them, with "
    "`everwrite certs node`",
    "cluster": "give {node} the name and the certificate of this cluster, or correct its address",
    "version": "run the release that the cause names",
    "clock": "correct the system clocks of {node} and its peers, for example with NTP",
    "directory": "give {node} its own data directory, and stop any copy of it",
    "configuration": "correct the settings that the cause names",
}
# By the cause with which a link has ended, where that is not the network.
_LINK_ADVICE: Final = {
    "disk_full": "free or enlarge the full disks in {}",
    "clock_drift": "correct the system clocks, for example with NTP",
    "descriptors": "raise the limit of open files",
}


class Finding:
    """One occurrence of a problem. `values` fill in the problem's advice, unless the finding has its own `advice`.

    An `advisory` one is shown, but fails no `status --wait`: it has ended, or may be the operator's choice.
    """

    def __init__(self, cause: str, advice: str = "", *, advisory: bool = False, **values: object) -> None:
        self.cause, self.advice, self.advisory, self.values = cause, advice, advisory, values


Detector = Callable[[Any], Iterator[Finding]]


def each_node(status: Any, part: str) -> list[tuple[str, Any]]:
    """The name of each node that reports a part, such as "vitals", with that part."""
    return [(node["node"], node[part]) for node in status["nodes"] if node.get(part)]


def absent_nodes(status: Any, region: str | None = None) -> str:
    """The nodes that do not report, of one region or of all, as a list for `bring_back`."""
    absent = (node for node in status["nodes"] if not node["reachable"])
    return ", ".join(node["node"] for node in absent if region in (None, node["region"]))


def bring_back(status: Any, names: str) -> str:
    """The step that brings absent nodes back. `names` is a list of NODE or REGION/NODE; if it is empty, so is the step.

    A node that runs needs no start: it is refused, or has lost links.
    """
    refused = {
        name
        for node in status["nodes"]
        if node.get("refused")
        for name in (node["node"], f"{node['region']}/{node['node']}")
    }
    lost = {name for node in status["nodes"] for name in node.get("missing_links", ())}
    running = {f"{node['region']}/{node['node']}" for node in status["nodes"] if node["reachable"]}
    unlinked = {name for each in lost & running for name in (each, each.partition("/")[2])}
    listed = names.split(", ") if names else []
    steps = {
        "start": [name for name in listed if name not in refused | unlinked],
        "restore the links to": [name for name in listed if name in unlinked],
        "end the refusal of": [name for name in listed if name in refused],
    }
    return " and ".join(f"{step} {', '.join(nodes)}" for step, nodes in steps.items() if nodes)


def refusal_advice(kind: str, node: str) -> str:
    """What ends a refusal of this kind."""
    return REFUSAL_ADVICE.get(kind, "see the log of {node}").format(node=node)


def refusal_between(status: Any, sources: Collection[str], targets: Collection[str]) -> tuple[str, str]:
    """The message and the advice if one of these regions or REGION/NODEs refuses one of those; else empty."""
    for node in status["nodes"]:
        for peer, refusal in node.get("refusals", {}).items():
            own, other = {node["region"], f"{node['region']}/{node['node']}"}, {peer, peer.partition("/")[0]}
            if (own & {*sources} and other & {*targets}) or (own & {*targets} and other & {*sources}):
                return refusal["message"], refusal_advice(refusal["kind"], peer)
    return "", ""


def link_fault(status: Any, link: Any) -> tuple[str, str]:
    """The error of a link between regions that is not connected, and the advice for it."""
    source, target = link["from"], link["to"]
    if (refusal := refusal_between(status, [source], [target]))[0]:
        return refusal
    advice = _LINK_ADVICE.get(link.get("error_cause", "").removeprefix("peer_"), "").format(target)
    return link.get("error", ""), advice or f"restore the network path between {source} and {target}"


def described(field: str) -> Detector:
    """The check for problems that nodes describe themselves, in a field of their reports."""
    return lambda status: map(Finding, sorted({text for _, texts in each_node(status, field) for text in texts}))


def rough_duration(seconds: float) -> str:
    """A duration in its largest unit that gives at least 2."""
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{int(seconds // length)} {unit}"
    return f"{int(seconds)} s"
