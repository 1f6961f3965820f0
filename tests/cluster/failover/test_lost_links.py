"""Two regions of three nodes and a witness, with default settings: one node loses some links, and nothing stops.

A test is named `POSITION-FAR-HOW`. `-s` prints the longest delays and the roles that have moved.
"""

import sys
import time
from contextlib import closing, suppress
from itertools import product
from random import Random

import pytest

from tests.cluster.link_load import HOMED_PREFIX, LinkLoad, roles
from tests.combination.cluster import Cluster
from tests.combination.findings import Stuck, until
from tests.combination.network import Network
from tests.support.link_history import CUTS, FAR_ENDS, POSITIONS, RESUME_SECONDS, ends_of
from tests.support.sampling import FIRST_SEED, sized

# A cut outlasts every lease and timeout, so that a stall which begins late is found too.
CUT_SECONDS, HEALED_SECONDS = sized((8, 2), (12, 4))
SECONDS = 150

SAMPLE = [("home.leader", "both", "dropped")]
BINDING = [*product(POSITIONS, FAR_ENDS, CUTS[:1])]
OTHER_WAYS = [*product(POSITIONS, FAR_ENDS, CUTS[1:])]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("links")
    with closing(Network()) as network, closing(Cluster(folder, sys.executable, network, [], [])) as cluster:
        for region in ("r0", "r1"):
            cluster.add(region, 3)
        cluster.add_witness(in_node_settings=True)
        cluster.start(cluster.nodes)
        cluster.wait_ready()
        cluster.wait_voters()
        cluster.move_home(HOMED_PREFIX, "r0", "--failover=automatic")
        yield cluster
        assert not [name for name, log in cluster.logs().items() if "Traceback" in log]


def settled_roles(cluster):
    """Wait until the home could fail over, and the leaders and their gateways are known."""

    def settled():
        holders = roles(cluster)
        leaders = [holders.get(f"leader of {region}") for region in cluster.regions]
        is_known = "home" in holders and all(f"gateway for {leader}" in holders for leader in leaders)
        return (
            is_known and "failover" not in cluster.get(cluster.first_up(), "/v1/cluster")["failing_checks"] and holders
        )

    return until(settled, "every role has a holder", SECONDS)


def sites(cluster, holders):
    """The nodes of the home and of the other region, leader first."""
    return {
        "home" if region == holders["home"] else "away": sorted(
            cluster.up(region), key=lambda node: node.name != holders[f"leader of {node.region}"]
        )
        for region in cluster.regions
    }


def observe(history, phase, start, seconds):
    """Let the phase last for so long, and then until everything has progressed once more. Returns its violations."""
    time.sleep(seconds)
    since = time.monotonic()
    with suppress(Stuck):  # the delays name what has stalled
        until(lambda: history.has_progressed(since), "progress", RESUME_SECONDS + 1)
    end = time.monotonic()
    print(f"{phase}, {end - start:.1f} s:", *history.summary(start, end), sep="\n  ")
    return [f"{phase}: {text}" for text in history.violations(start, end)]


def cases():
    """A soak runs every position and far end with dropped packets, and a seeded sample of the other ways."""
    rest = [each for each in BINDING if each not in SAMPLE] + Random(FIRST_SEED).sample(OTHER_WAYS, 4)
    marked = [*((each, pytest.mark.slow) for each in SAMPLE), *((each, pytest.mark.soak) for each in rest)]
    return [pytest.param(*each, id="-".join(each), marks=mark) for each, mark in marked]


@pytest.mark.parametrize(("position", "far", "how"), cases())
def test_a_node_without_some_links_stops_nothing(cluster, position, far, how):
    with closing(LinkLoad(cluster, f"{position}-{far}-{how}")) as load:
        until(lambda: load.history.has_progressed(0), "every client writes", SECONDS)
        holders = settled_roles(cluster)
        node, others = ends_of(position, far, sites(cluster, holders), cluster.witness)
        cluster.note(what := f"{node.name} loses {[each.name for each in others]} ({how})")
        print(f"\n{time.strftime('%T')} {what}; logs in {cluster.folder}\n{holders}")
        try:
            start = time.monotonic()
            cluster.network.cut([node], others, how)
            found = observe(load.history, "cut", start, CUT_SECONDS)
        finally:
            start = time.monotonic()
            cluster.network.heal(reset=False)
            cluster.note("healed")
        found += observe(load.history, "healed", start, HEALED_SECONDS)
    found += load.history.miscounts()
    assert not found, "\n".join([what, *found])
