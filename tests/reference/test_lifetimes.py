"""The model of expiry keeps the manual's promises, when each region's log reaches the others on its own."""

from itertools import count
from math import inf
from random import Random

import pytest

from tests.reference.lifetimes import Replica, View
from tests.support.sampling import seed_range, sized

WINDOW_MS = 2000
HISTORIES = sized(150, 20_000)


class Cluster:
    """Two or three regions with one clock."""

    def __init__(self, draw):
        self.draw, self.now_ms, self._sequence = draw, 1, count(1)
        self.replicas = [Replica(number << 16) for number in range(draw.choice((2, 3)))]

    def run(self, replica, command):
        """Returns the command's update, or None."""
        time = self.now_ms, 2 * next(self._sequence)
        replica.run(time, command)
        return next((each for each in replica.updates if each.time == time), None)

    def view(self, replica):
        return View(replica.updates, self.now_ms)

    def maybe_deliver(self):
        """Deliver the start of one region's log to another."""
        sender, receiver = self.draw.sample(self.replicas, 2)
        own = [each for each in sender.updates if each.region == sender.region and each not in receiver.updates]
        for update in sorted(own, key=lambda each: each.time)[: self.draw.choice((0, 1, 2, 99))]:
            if not update.replaces <= {entry for each in receiver.updates for entry in each.adds}:
                break
            receiver.updates.add(update)

    def steps(self, most):
        """Yield the region of each command."""
        for _ in range(self.draw.randint(3, most)):
            self.now_ms += self.draw.choice((1, 1, 300, 1500, 2500))
            self.maybe_deliver()
            yield self.draw.choice(self.replicas)

    def merged(self, later_ms):
        return View(set().union(*(each.updates for each in self.replicas)), self.now_ms + later_ms)


def limiter_ends(cluster, request):
    """A counter's TTL is set only by the request that creates it, and other regions act in between."""
    for replica in cluster.steps(12):
        if cluster.draw.random() < 0.15:
            cluster.run(replica, "del k")
            continue
        creates = not cluster.view(replica).shown
        cluster.run(replica, request.format(cluster.now_ms))
        if creates:
            for _ in range(cluster.draw.randrange(3)):
                cluster.maybe_deliver()
            cluster.run(replica, f"pexpire k {WINDOW_MS}")
        elif not request.startswith("incrby"):
            cluster.run(replica, f"pexpire k {WINDOW_MS} nx")
    return not cluster.merged(WINDOW_MS).shown


def permanent_key_stays(cluster, request):
    """The first region never gives its key a TTL, and the others hear nothing of it."""
    first, kept = cluster.replicas[0], set()
    for replica in cluster.steps(8):
        if replica is first:
            first.updates = {each for each in first.updates if each.region == first.region}
            kept.add(cluster.run(first, request.format(cluster.now_ms)))
        else:
            replica.updates -= kept
            cluster.run(replica, request.format(cluster.now_ms))
            cluster.run(replica, f"pexpire k {WINDOW_MS}")
    merged = cluster.merged(WINDOW_MS)
    return kept <= set(merged.shown) and (not kept or merged.deadline == inf)


def renewed_key_stays(cluster, request):
    """The first region renews the key in time. Each of the others begins at most one lifetime, with a short TTL."""
    first, *others = cluster.replicas
    written = {cluster.run(first, request.format("old"))}
    cluster.run(first, f"pexpire k {WINDOW_MS}")
    for other in others:
        other.updates |= first.updates
        written.add(cluster.run(other, request.format(f"old{other.region}")))
    cluster.run(first, "pexpire k 1000000")
    rewrote = set()
    for replica in cluster.steps(8):
        shown = cluster.view(replica).shown
        starts_anew = all(each.region != replica.region for each in shown)
        if not (starts_anew and replica in rewrote):
            rewrote |= {replica} if starts_anew else set()
            update = cluster.run(replica, request.format(cluster.now_ms))
            if not shown:
                cluster.run(replica, f"pexpire k {WINDOW_MS}")
            elif written >= set(shown):
                written.add(update)
            elif update.action == "count":  # the region's total moves with it
                written -= {each for each in written if each.total == update.total}
    return written <= set(cluster.merged(WINDOW_MS).shown) and not written & set(cluster.merged(1_000_000).shown)


@pytest.mark.slow
@pytest.mark.parametrize("request_", ["incrby k 1", "sadd k {}"])
@pytest.mark.parametrize("promise", [limiter_ends, permanent_key_stays, renewed_key_stays])
def test_the_promise_holds(promise, request_):
    assert [seed for seed in seed_range(HISTORIES) if not promise(Cluster(Random(seed)), request_)] == []
