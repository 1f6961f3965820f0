"""Cuts of single links, which leave a path between all nodes, and the progress that the cluster owes meanwhile."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection, Failed, Refused
from tests.combination.findings import Stuck, until
from tests.combination.observers import Probe
from tests.combination.tables.data import PROBE_DATABASE
from tests.support.link_history import CUTS, RESUME_SECONDS

# Longer than every lease and timeout, so that a stall which begins late is found too.
WATCH_SECONDS = 8.0
PAUSE_SECONDS = 0.5
BUSY_RESUME_SECONDS = 3 * RESUME_SECONDS


def gateway(cluster):
    """A node of the first region that receives logs of other regions: preferably a follower, and a leader's log."""
    leaders = {cluster.leader(region).name for region in cluster.regions if cluster.up(region)}

    def ranks():
        found = {}
        for node in cluster.up(FIRST_REGION):
            peers = cluster.get(node, "/v1/status")["peers"]
            if senders := {peer["node"] for peer in peers if peer["receiving"] and peer["region"] != node.region}:
                found[node] = node.name not in leaders, len(senders & leaders)
        return found

    gateways = until(ranks, "a gateway is chosen")
    return max(gateways, key=gateways.get)


def uplink(cluster, node):
    """The nodes of the other regions, and the witness."""
    return [each for each in cluster.processes if each.region != node.region]


def cut(cluster, node, others, rng, *, lasting=False):
    how = rng.choice(("dropped", *CUTS))
    cluster.note(f"{node.name} loses {[each.name for each in others]} ({how}{', lasting' * lasting})")
    cluster.network.cut([node], others, how, lasting=lasting)


def cut_for_the_run(run, rng):
    """Apply the plan's row of `clusters.LASTING_CUTS`."""
    cluster, row = run.cluster, run.plan.cut
    node = cluster.leader() if row == "leader's uplink" else gateway(cluster)
    others = uplink(cluster, node)
    cut(cluster, node, [rng.choice(others)] if row == "one link" else others, rng, lasting=True)


class PlainWriter(Probe):
    """Writes keys without a home at one node."""

    def act(self):
        try:
            self.connection.call("INCR", f"probe:{self.name}")
        except Failed as error:
            self.disconnect()
            self.run.report("lost links fail no plain write", self.name, str(error))


def check_progress(run, seconds=WATCH_SECONDS):
    """For so long, and at least once, every node must get the writes of all others and take homed writes."""
    nodes, end = run.cluster.up(), time.monotonic() + seconds
    bound = RESUME_SECONDS if run.timed else BUSY_RESUME_SECONDS
    homed = {(lane.database, lane.bucket): lane for lane in run.plan.lanes if lane.failover}.values()

    def watch(check, node, next_attempt):
        """Each check repeats by itself, so that a slow one hides no stall of another."""
        is_last = False
        while not is_last:
            started = time.monotonic()
            is_last = started >= end
            try:
                until(next_attempt(), "it succeeds", bound)
                if (took := time.monotonic() - started) > bound:
                    raise Stuck(f"it took {took:.1f} s")
            except Stuck as error:
                run.report(check, node.name, str(error))
                return
            time.sleep(0 if is_last else PAUSE_SECONDS)

    tasks = [("replication resumes", node, partial(_new_mark, node, nodes)) for node in nodes]
    tasks += [("homed writes resume", node, partial(_homed_write, node, lane)) for node in nodes for lane in homed]
    with ExitStack() as stack, ThreadPoolExecutor(len(tasks)) as pool:
        for node in nodes if run.timed else []:
            stack.callback(PlainWriter(run, node).start(0.05).stop)
        for future in [pool.submit(watch, *task) for task in tasks]:
            future.result()


def _new_mark(writer, nodes):
    """A condition that writes a new key into the log of `writer`, and holds once all nodes have it."""
    key = f"mark:{writer.name}:{time.monotonic_ns()}"

    def call(node, *words):
        with Connection(node, PROBE_DATABASE, "ONE") as connection:
            return connection.call(*words)

    def has_spread():
        call(writer, "SET", key, "", "NX")
        if missing := [node.name for node in nodes if not call(node, "EXISTS", key)]:
            raise Refused(f"its write has not reached {missing}")
        return True

    return has_spread


def _homed_write(node, lane):
    """A condition that deletes a key which does not exist, so that the ledger is not affected."""

    def is_written():
        with Connection(node, lane.database) as connection:
            return connection.call("DEL", lane.key("absent")) == 0

    return is_written
