"""A region returns from an outage, while clients write at every node of two regions of three.

python -m tests.combination.returns --megabytes 1000
"""

import argparse
import itertools
import math
import random
import re
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from everwrite.server.common.placement.link_graph import Place, gateway_of
from tests.cluster.processes import http_get
from tests.combination.checks import no_tracebacks
from tests.combination.cluster import Cluster
from tests.combination.connection import Connection, Failed
from tests.combination.findings import HANG_SECONDS, Finding, Stuck, summary, until
from tests.combination.network import Network, Speed
from tests.combination.tables.clusters import REPLICAS
from tests.combination.worker import Worker

STAYING, RETURNING = "r0", "r1"
VALUE_BYTES, KEYS_PER_COMMAND, SAMPLES = 1000, 200, 100
WAIT_SECONDS_MAX = 1.0
# The links are slowed so that the changes take at least this long, or a small transfer would have no middle.
TRANSFER_SECONDS = 3.0


class Round(NamedTuple):
    """The changes arrive `by` "replay" or "resync", at the "leader" or a "follower". `kill` hits that leader."""

    by: str
    receiver: str
    kill: bool

    def __str__(self):
        return f"{self.by} at a {self.receiver}{', with a leader kill' * self.kill}"


ROUNDS = tuple(itertools.starmap(Round, itertools.product(("replay", "resync"), ("leader", "follower"), (False, True))))


class ReturnPlan(NamedTuple):
    megabytes: float  # of changes in each outage
    rounds: tuple[Round, ...] = ROUNDS
    seed: int = 0


class Request(NamedTuple):
    start: float
    end: float
    failure: Failed | None


class Counting(Worker):
    """Increments its own counter at one node."""

    def __init__(self, run, node, key):
        super().__init__(run, node.name, node.region)
        self.node, self.key, self.requests = node, key, []

    def choose_node(self):
        return self.node

    def acknowledged(self):
        return sum(request.failure is None for request in self.requests)

    def act(self):
        start, failure = time.monotonic(), None
        try:
            self.connection.call("INCR", self.key)
        except Failed as error:
            failure = error
            self.disconnect()
        self.requests.append(Request(start, time.monotonic(), failure))


class Returns:
    """One execution of a plan, with its files in `folder`. `timed` adds the check that needs spare CPU.

    `pythons` has other interpreters for some nodes, by name. `progress` gets each finding and each round's result.
    """

    def __init__(self, plan, folder, *, timed=False, pythons=(), progress=lambda _: None):
        self.plan, self.findings, self.rounds_finished = plan, [], 0
        self._folder, self._timed, self._progress = folder, timed, progress
        self._pythons = dict(pythons)
        self._keys = math.ceil(plan.megabytes * 1e6 / VALUE_BYTES / KEYS_PER_COMMAND) * KEYS_PER_COMMAND
        self._phase = "setup"

    def execute(self):
        """Run the rounds, and collect `findings`."""
        with ExitStack() as stack:
            network = stack.enter_context(closing(Network()))
            cluster = self.cluster = Cluster(self._folder, sys.executable, network, [], [])
            stack.callback(cluster.close)
            try:
                for region in (STAYING, RETURNING):
                    cluster.add(region, REPLICAS)
                for node in cluster.nodes:
                    node.python = self._pythons.get(node.name, node.python)
                cluster.start(cluster.nodes)
                cluster.wait_ready()
                until(lambda: self._states() == {"healthy"}, "the new cluster is healthy")
                for each in self.plan.rounds:
                    self._phase = str(each)
                    cluster.note(f"== {each}")
                    self._perform(each)
                    self.rounds_finished += 1
            except (Stuck, Failed) as error:
                self.report("the cluster makes progress", "", str(error))
            no_tracebacks(self)
        return self

    def report(self, check, subject, text):
        self.findings.append(Finding(check, self.rounds_finished + 1, self._phase, subject, text))
        self._progress(f"{self._phase}: {check}: {subject}: {text}")

    def _perform(self, this):
        cluster, network = self.cluster, self.cluster.network
        receiver = self._place_receiver(this)
        pairs = {(a.name, b.name) for a in cluster.nodes for b in cluster.nodes if a.region != b.region}
        network.block(pairs)
        samples = self._write_changes()
        for node in cluster.nodes if this.by == "resync" else ():
            with Connection(node) as connection:
                connection.call("EW.COMPACT", "TRUNCATE")
        resyncs, repaired, victim, election = self._resyncs(), self._repaired(), None, (math.inf, math.inf)
        clients = [Counting(self, node, f"count:{self.rounds_finished}:{node.name}") for node in cluster.nodes]
        with ExitStack() as running:
            for client in clients:
                running.callback(client.start(0.02).stop)
            until(lambda: all(client.acknowledged() for client in clients), "every client has written")
            healed_at = time.monotonic()
            network.heal(reset=True)
            network.throttle(pairs, Speed(0.0, self._keys * VALUE_BYTES / TRANSFER_SECONDS))
            if this.kill:
                victim, election = self._kill_leader(receiver, samples)
            for node in cluster.nodes:
                self._wait_for(node, samples, len(samples))
            seconds = time.monotonic() - healed_at
            until(self._has_settled, "both regions are healthy, without a resync", self._patience())
        network.heal(reset=False)
        if (self._resyncs() > resyncs) != (this.by == "resync"):
            self.report("the test itself", "", f"the region has not returned by {this.by}")
        if self._timed and (repaired := self._repaired() - repaired) > self.plan.megabytes / 10:
            self.report("the changes travel once", "", f"anti-entropy has sent {repaired:.0f} MB too")
        longest = max(self._check_requests(client, election) for client in clients if client.node is not victim)
        for client in clients:
            self._check_counter(client)
        self._progress(f"{this}: the changes arrived in {seconds:.1f} s; the longest wait was {longest:.2f} s")

    def _place_receiver(self, this):
        """The node that follows the log of the other region's leader. Its own leader restarts until the roles fit."""
        cluster, names = self.cluster, frozenset(node.name for node in self.cluster.up(RETURNING))
        for _ in range(2 * REPLICAS):
            cluster.wait_ready()
            name, leader = gateway_of(Place(STAYING, cluster.leader().name), names), cluster.leader(RETURNING)
            if (leader.name == name) == (this.receiver == "leader"):
                return next(node for node in cluster.nodes if node.name == name)
            cluster.restart_on(leader.python, [leader])
        raise Stuck(f"the receiver does not become a {this.receiver}")

    def _write_changes(self):
        """Overwrite all keys in the region that stays. Returns some of them, with their values."""
        rng, samples = random.Random(f"{self.plan.seed} {self.rounds_finished}"), {}
        sampled = {*range(0, self._keys, max(1, self._keys // SAMPLES)), self._keys - 1}
        for first in range(0, self._keys, KEYS_PER_COMMAND):
            items = {number: rng.randbytes(VALUE_BYTES) for number in range(first, first + KEYS_PER_COMMAND)}
            commands = [("SET", b"item:%09d" % number, value) for number, value in items.items()]
            until(lambda commands=commands: self._pipeline(commands), "the changes are written")
            samples |= {b"item:%09d" % number: items[number] for number in sampled & items.keys()}
        return samples

    def _pipeline(self, commands):
        with Connection(self.cluster.first_up(STAYING)) as connection:
            return connection.pipeline(commands)

    def _kill_leader(self, receiver, samples):
        """Returns the node, and when the election began and ended."""
        self._wait_for(receiver, samples, len(samples) // 4)
        victim, start = self.cluster.leader(RETURNING), time.monotonic()
        self.cluster.kill([victim])
        self.cluster.leader(RETURNING)
        end = time.monotonic()
        self.cluster.start([victim])
        return victim, (start, end)

    def _wait_for(self, node, samples, count):
        def has_them():
            with Connection(node, level="ONE") as connection:
                values = connection.call("MGET", *samples)
            return sum(value == wanted for value, wanted in zip(values, samples.values(), strict=True)) >= count

        until(has_them, f"{node.name} has {count} of {len(samples)} sampled changes", self._patience())

    def _patience(self):
        return HANG_SECONDS + self.plan.megabytes

    def _resyncs(self):
        """How many the region that stays has sent."""
        logs = self.cluster.logs()
        lines = (line for node in self.cluster.up(STAYING) for line in logs[node.name].splitlines())
        return sum("gets a full resync" in line and f"{RETURNING}/" in line for line in lines)

    def _repaired(self):
        """The megabytes that anti-entropy has sent and received in the region that stays."""
        pages = b"".join(http_get(node.http_port, "/metrics")[1] for node in self.cluster.up(STAYING))
        return sum(map(float, re.findall(rb"^everwrite_reconciliation_bytes_total (\S+)", pages, re.MULTILINE))) / 1e6

    def _has_settled(self):
        cluster = self.cluster
        peers = [peer for node in cluster.nodes for peer in cluster.get(node, "/v1/status")["peers"]]
        return not any(peer["resyncing"] for peer in peers) and self._states() <= {"healthy", "degraded"}

    def _states(self):
        cluster = self.cluster
        return {region["state"] for node in cluster.nodes for region in cluster.get(node, "/v1/health")["regions"]}

    def _check_requests(self, client, election):
        """Returns the longest wait outside the election, in seconds."""
        longest = 0.0
        for start, end, failure in client.requests:
            if client.region == RETURNING and start <= election[1] and end >= election[0]:
                continue
            longest = max(longest, end - start)
            if failure or (self._timed and end - start >= WAIT_SECONDS_MAX):
                sent = time.strftime("%T", time.localtime(time.time() - time.monotonic() + start))
                text = f"sent at {sent}, after {end - start:.2f} s: {failure or 'a reply'}"
                self.report("a return is masked", client.name, text)
        return longest

    def _check_counter(self, client):
        acknowledged = client.acknowledged()

        def agreed():
            values = set()
            for node in self.cluster.nodes:
                with Connection(node, level="ONE") as connection:
                    values.add(int(connection.call("GET", client.key) or 0))
            return len(values) == 1 and values

        [value] = until(agreed, f"all nodes have the same {client.key}")
        if not acknowledged <= value <= len(client.requests):
            self.report("acknowledged writes are kept", client.key, f"{value} after {acknowledged} acknowledged")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.combination.returns", description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=float, default=10, help="of changes in each outage")
    parser.add_argument("--only", default="", help="run the rounds whose description contains this text")
    parser.add_argument("--busy", action="store_true", help="skip the check that needs spare CPU")
    parser.add_argument("--python", nargs=2, action="append", default=[], metavar=("NODE", "PATH"), help="as r1-2")
    parser.add_argument("--keep", type=Path, help="an empty directory for the nodes' data and logs")
    arguments = parser.parse_args()
    plan = ReturnPlan(arguments.megabytes, tuple(each for each in ROUNDS if arguments.only in str(each)))
    with tempfile.TemporaryDirectory() as folder:
        options = {"timed": not arguments.busy, "pythons": arguments.python, "progress": partial(print, flush=True)}
        run = Returns(plan, arguments.keep or Path(folder), **options).execute()
    print(summary(run.findings) or f"{run.rounds_finished} rounds without a finding")
    return bool(run.findings)


if __name__ == "__main__":
    sys.exit(main())
