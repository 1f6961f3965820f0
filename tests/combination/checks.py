"""The guarantees of the manual that are checked between the steps and after the last one."""

import base64
import re
import time
from functools import cache, partial

from tests.combination import copies, scripts, search
from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection, Refused
from tests.combination.contents import differences, read_database, shown
from tests.combination.findings import HANG_SECONDS, Stuck, until
from tests.combination.ledger import Contended, Flushed, GrowingSet, Sum
from tests.combination.tables.clusters import REPLICAS
from tests.combination.tables.data import CACHE_BYTES, GLOBAL_LEVELS, PROBE_DATABASE

# A difference is a finding once it has stayed the same for so long, although every node has the log of every other.
PERSISTENCE_SECONDS = 12.0
FAILOVER_SECONDS = 30.0
# A region that has failed repeatedly stays recovering for up to 80 s.
RECOVERY_SECONDS = HANG_SECONDS + 80.0


def checkpoint(run):
    """Pause the clients, and compare every replica and consumer with the ledger. Later checks start from the result."""
    cluster = run.cluster
    run.load.pause()
    cluster.wait_ready()
    _await_writes(run.load.writers, HANG_SECONDS)
    await_replication(cluster)
    scripts.await_everywhere(cluster)
    started = changed = time.monotonic()
    last = None
    while True:
        contents, problems = until(partial(_inspect, run), "every node can be read")
        now = time.monotonic()
        if problems != last:
            last, changed = problems, now
        if not problems or now > changed + PERSISTENCE_SECONDS or now > started + HANG_SECONDS:
            break
        time.sleep(min(0.2 + now - changed, 3))
    for problem in problems:
        run.report(*problem)
    run.known_problems.update(problems)
    for place, values in contents.items():
        run.ledger.replace(place, values)
    run.close_period()
    cluster.update_peers(cluster.nodes)


def _await_writes(writers, seconds):
    for writer in writers:
        until(partial(writer.attempt, writer.probe), f"{writer.region} writes ({writer.lane})", seconds)


def await_replication(cluster):
    """Wait until every node has a mark from every log. Unlike `region converged`, this repairs nothing."""
    keys = [f"mark:{node.name}:{time.monotonic_ns()}" for node in cluster.nodes]

    def call(node, *words):
        with Connection(node, PROBE_DATABASE, "ONE") as connection:
            return connection.call(*words)

    for node, key in zip(cluster.nodes, keys, strict=True):
        until(partial(call, node, "SET", key, ""), f"{node.name} takes a write at ONE")
    for node in cluster.nodes:
        until(lambda node=node: call(node, "EXISTS", *keys) == len(keys), f"{node.name} gets the writes of all nodes")


def _inspect(run):
    contents, problems = {}, []
    run.count_failovers()
    for place in run.places():
        first, *others = run.cluster.up(place.region)
        values = contents[place] = place.share(read_database(first, place.database))
        for node in [first, *others] if others else []:
            wrong = differences(place.share(read_database(node, place.database, "ONE")), values)
            problems += [("replicas converge", f"{place}, {node.name} and {first.region}", text) for text in wrong]
        if place.database in run.indexed:
            for node, level in [(first, "LOCAL_QUORUM"), *((each, "ONE") for each in (first, *others))]:
                wrong = search.differences(node, place, values, level)
                problems += [("queries equal a scan", f"{place}, {node.name}", text) for text in wrong]
        problems += _lost_writes(run, place, values)
        problems += [("the feed replays", str(place), text) for text in run.feeds[place].differences(values)]
        if place in run.sinks:
            problems += [("the sink replays", str(place), text) for text in run.sinks[place].differences(values)]
    for key, (lane, place) in run.load.published.items():
        if key in run.heard and key not in contents[place] and not run.may_lose(lane, place):
            problems.append(("subscribers hear only commits", str(lane), repr(key)))
    return contents, [problem for problem in problems if problem not in run.known_problems]


def _evicts(run, place):
    return any(
        lane.is_cache and lane.lifetime != "noeviction" and lane.database == place.database for lane in run.plan.lanes
    )


def _lost_writes(run, place, values):
    evicts = _evicts(run, place)
    if evicts and (size := sum(len(key) + len(value.content or b"") for key, value in values.items())) > CACHE_BYTES:
        yield "eviction keeps the limit", str(place), f"{size} bytes, with a limit of {CACHE_BYTES}"

    @cache
    def unreplicated():
        text = run.cluster.tool("conflicts", "list", "--unreplicated", at=FIRST_REGION)[1]
        text = text.partition(": set aside from ")[2]  # missed and void writes come first, and excuse nothing
        set_aside = "\n".join(re.findall(r'(?m)^ +(?:"|base64:|its transactions).*', text))
        return re.sub(r"(?m)^  base64:(\S+)", lambda key: copies.printable_start(base64.b64decode(key[1])), set_aside)

    for key, expectation, lane in run.ledger.violations(place, values):
        text = f"{key!r}: {shown(values.get(key))}, not {expectation}"
        if evicts and key not in values:
            continue
        if not (lane and run.may_lose(lane, place)):
            yield "acknowledged writes survive", str(lane or place), text
        elif isinstance(expectation, Contended | GrowingSet | Flushed) and not expectation.optional().allows(
            values.get(key)
        ):
            yield "a failover loses only recent writes", str(lane), text
        elif isinstance(expectation, Sum) and key in values and values[key].type != "string":
            yield "counters stay counters", str(lane), text
        elif key not in values and copies.printable_start(key) not in unreplicated():
            yield "unreachable data is reported", str(lane), text
        elif key in values and values[key].ttl_days == 0:
            yield "keys expire", str(lane), text


def abandoned_instances_are_reported(run, region, said):
    """No client can select the regional databases of an expelled region, so the tool or the status must name them."""
    for place, values in run.ledger.settled.copy().items():
        if place.region == region and values:
            status = run.cluster.must("status", at=FIRST_REGION)
            if not re.search(rf"databases? (\d+(,| and) )*{place.database}\b", said + status):
                run.report("unreachable data is reported", str(place), f"{len(values)} keys; expel said: {said}")


def health_checks(cluster, region, failure=""):
    """Wait until a failover client's PING gets this failure, or none, at each node. Others always get PONG."""

    def is_answered(node):
        with Connection(node) as connection:
            assert connection.call("PING") == b"PONG"
            try:
                connection.pipeline([("CLIENT", "SETNAME", "ew.failover"), ("PING",)])
            except Refused as error:
                if not failure or failure not in str(error):
                    raise
                return True
            return not failure

    for node in set(cluster.up(region)) - set(cluster.old_nodes):
        until(partial(is_answered, node), f"the health check of {node.name} gets {failure or 'PONG'}", RECOVERY_SECONDS)


def purges_end(run, rng):
    """Garbage collection waits for every node to drop the partitions that it has handed off."""
    cluster = run.cluster

    def has_purged(node):
        ring = cluster.get(node, "/v1/status")["ring"]
        return not (ring["leaving"] or ring["purging"])

    for node in cluster.nodes:
        until(partial(has_purged, node), f"{node.name} purges its former partitions")


def restart(run, rng):
    """Every node restarts, some after a crash, and has the same data and its history."""
    cluster = run.cluster
    crashing = [node for node in cluster.nodes if rng.random() < 0.5]
    cluster.kill(crashing)
    cluster.stop(cluster.up())
    cluster.start(cluster.nodes)
    checkpoint(run)
    # A node copies the others' events once it has reconnected to them.
    for node in cluster.nodes:
        until(partial(_has_both_starts, cluster, node), f"the history has both starts of {node.name}")


def _has_both_starts(cluster, node):
    events = cluster.get(cluster.first_up(), "/v1/cluster/history")["events"]
    return [event["title"] for event in events].count(f"{node.region}/{node.name} started") >= 2


def final_backup(run, rng):
    cluster, path, before = run.cluster, run.cluster.new_path("backup"), dict(run.ledger.settled)
    cluster.must("backup", path, at=rng.choice(cluster.nodes))
    # A new leader of a sharded region evicts down to its share after 5 s, also without writes.
    for place in filter(partial(_evicts, run), run.places()):
        run.ledger.replace(place, place.share(read_database(cluster.first_up(place.region), place.database)))
    copies.check_backup(run, path, rng.choice(cluster.regions), before, idle=True)


def _is_clean(cluster):
    ignored = [f"--ignore={check}" for check in ("errors", "disk", "memory", "load")]
    status, said = cluster.tool("status", "--strict", "--wait=4s", *ignored, at=cluster.first_up())
    if "--force`" in said:
        raise Stuck(f"the status asks for a forced repair: {said[-400:]}")
    cluster.follow_advice(said)
    if status:
        raise Refused(said[-400:])
    return True


def _has_settled_keys(run, place):
    values = place.share(read_database(run.cluster.first_up(place.region), place.database, "ONE"))
    for key, expectation, lane in run.ledger.violations(place, values):
        if lane is None and (key in values or not _evicts(run, place)):
            raise Refused(f"{key!r}: {shown(values.get(key))}, not {expectation}")
    return True


def next_failure(run, rng):
    """The status becomes clean, and then the cluster survives the loss of a region, or of a leader."""
    cluster, writers = run.cluster, run.load.writers
    # Flap damping can multiply the waits for recovery by 16.
    until(partial(_is_clean, cluster), "the status is clean", 200)
    replicated, has_majority = len(cluster.up(FIRST_REGION)) >= REPLICAS, True
    has_tie_breaker = len(cluster.regions) == 2 and cluster.witness
    if (len(cluster.regions) > 2 or has_tie_breaker) and not (replicated and rng.random() < 0.3):
        automatic = any(lane.failover == "automatic" for lane in run.plan.lanes)
        region = cluster.automatic_home() if automatic else rng.choice(cluster.regions)
        victims = cluster.up(region)
        writers = [each for each in writers if each.region != region and each.lane.failover != "manual"]
        writers = [each for each in writers if not (has_tie_breaker and each.lane.level in GLOBAL_LEVELS)]
    elif replicated:
        victims = [cluster.leader()]
        writers = [each for each in writers if each.lane.level != "ALL"]
    elif len(cluster.regions) == 2:
        victims = cluster.up(region := rng.choice(cluster.regions))
        writers = [each for each in writers if each.region != region and not each.lane.failover]
        writers, has_majority = [each for each in writers if each.lane.level not in GLOBAL_LEVELS], False
        # Without a witness, the status has said that the loss of their home stops ordered commands.
        homes = [] if victims[0].python == run.old_python else cluster.get(victims[0], "/v1/homes/ordered")
        run.sends_scripts = all(each["region"] != region for each in homes)
    else:
        return
    cluster.kill(victims)
    survivor = cluster.first_up()
    try:
        _await_writes(writers, FAILOVER_SECONDS)
        for place in sorted({writer.place for writer in writers}):
            until(partial(_has_settled_keys, run, place), f"{place} has its keys", FAILOVER_SECONDS)
        if has_majority:
            cluster.must("config", "lead", survivor.region, at=survivor, seconds=FAILOVER_SECONDS)
            cluster.must("config", "set", "features.alerts=off", at=survivor)
    except Stuck as error:
        run.report("a clean status survives a failure", f"without {[node.name for node in victims]}", str(error))


def no_tracebacks(run):
    for name, log in run.cluster.logs().items():
        for match in re.finditer(r"Traceback \(most recent call last\).*(\n[ |+].*)*\n?.*", log):
            run.report("nodes log no traceback", name, match[0][-900:])


FINAL = {
    "purges": purges_end,
    "restart": restart,
    "final backup": final_backup,
    "next failure": next_failure,
}
