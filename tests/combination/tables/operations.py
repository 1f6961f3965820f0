"""What an operator does, as the manual describes it.

An operation is a function of `(run, rng, fault)`. It starts just after a checkpoint, with the clients running unless it
is `quiet`. It enters `fault` once, around the part that the step's fault is to overlap.
"""

import re
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tests.combination import (
    checks,
    copies,
    erasure,
    handoffs,
    partitions,
    plans,
    races,
    residency,
    safeguards,
    scripts,
    search,
    users,
    way_back,
    way_in,
)  # fmt: skip
from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection
from tests.combination.contents import read_database, string
from tests.combination.findings import until
from tests.combination.guards import python_client, undeclared_keys, volumes
from tests.combination.ledger import Flushed, OneOf
from tests.combination.tables.clusters import REPLICAS, TOPOLOGIES
from tests.combination.tables.data import ALIAS_DATABASE, SWAP_DATABASES, Place

LIBRARY = "#!lua name=combination\nredis.register_function('one', function() return 1 end)"


class Operation(NamedTuple):
    perform: Callable
    commands: tuple[str, ...]  # of Redis and of the command line, for the test of completeness
    needs: Callable  # (shape) -> bool
    leaves: Callable  # (shape) -> the shape afterwards
    quiet: bool
    during: Callable  # (shape) -> the shape that its fault meets


OPERATIONS = {}


def _same(shape):
    return shape


def operation(name, *commands, needs=lambda shape: True, leaves=_same, quiet=False, during=_same, **arguments):
    def register(function):
        OPERATIONS[name] = Operation(partial(function, **arguments), commands, needs, leaves, quiet, during)
        return function

    return register


@operation("none")
def none(run, rng, fault):
    with fault:
        run.load.advance()


# Rings


def _change_ring(cluster, fault, options, leaving=()):
    wanted = {node.name for node in cluster.up(FIRST_REGION) if node not in leaving}
    asked = next(node for node in cluster.up(FIRST_REGION) if node not in leaving)

    def is_finished():
        ring = cluster.get(asked, "/v1/ring")
        return not ring["change"] and {node["name"] for node in ring["nodes"]} == wanted

    with fault:
        cluster.must("ring", "apply", *options, "--wait", at=asked, done=is_finished)
    until(is_finished, "the rebalance ends")


def _grown(shape):
    return replace(shape, nodes=max(REPLICAS, shape.nodes + 1), was_sharded=shape.nodes >= REPLICAS)


@operation("grow", "ring apply", needs=lambda shape: shape.nodes < 5, leaves=_grown)
def grow(run, rng, fault):
    cluster = run.cluster
    added = cluster.add(FIRST_REGION, max(1, REPLICAS - len(cluster.up(FIRST_REGION))), "--join=true")
    cluster.start(added)
    _change_ring(cluster, fault, [f"--add={node.name}={cluster.network.address(node)}" for node in added])


@operation("spare", needs=lambda shape: shape.nodes == REPLICAS and not shape.mixed)
def spare(run, rng, fault):
    """A fourth node joins without sharding the region, and takes the place of one that is removed."""
    cluster = run.cluster
    old = rng.choice(cluster.up(FIRST_REGION))
    cluster.start(added := cluster.add(FIRST_REGION, 1, "--join=true"))
    _change_ring(cluster, nullcontext(), ["--no-spread", f"--add={added[0].name}={cluster.network.address(added[0])}"])
    run.load.advance()
    if cluster.get(old, "/v1/ring")["sharded"]:
        run.report("a fourth node leaves the region whole", FIRST_REGION, added[0].name)
    if (mode := (added[0].folder / "data").stat().st_mode) & 0o077:
        run.report("a new data directory is owner-only", added[0].name, oct(mode))
    cluster.wait_voters()
    _change_ring(cluster, fault, [f"--remove={old.name}"], [old])
    cluster.stop([old])
    cluster.remove([old])


@operation("shrink", needs=lambda shape: shape.nodes > REPLICAS, leaves=lambda old: replace(old, nodes=old.nodes - 1))
def shrink(run, rng, fault):
    run.cluster.wait_voters()
    old = rng.choice(run.cluster.up(FIRST_REGION))
    _change_ring(run.cluster, fault, [f"--remove={old.name}"], [old])
    run.cluster.stop([old])
    run.cluster.remove([old])


@operation("replace node", needs=lambda shape: shape.nodes >= REPLICAS, quiet=True)
def replace_node(run, rng, fault):
    cluster = run.cluster
    old = rng.choice(cluster.up(FIRST_REGION))
    cluster.wait_voters()
    cluster.remove([old])
    run.load.resume()
    [new] = cluster.add(FIRST_REGION, 1, "--join=true")
    cluster.start([new])
    cluster.being_replaced = [old]
    _change_ring(cluster, fault, [f"--replace={old.name}={new.name}={cluster.network.address(new)}"])
    cluster.being_replaced = []
    if old in cluster.network.pids:  # a fault has needed it
        cluster.wait_voters()
        cluster.kill([old])


@operation("pin", "ring pin", needs=lambda shape: not shape.was_sharded)
def pin(run, rng, fault):
    with fault:
        run.cluster.must("ring", "pin", f"--database={rng.choice(run.plan.lanes).database}", at=FIRST_REGION)


@operation("repair", "repair", "region converged", needs=lambda shape: shape.regions * shape.nodes > 1)
def repair(run, rng, fault):
    with fault:
        run.cluster.must("repair", "--thorough", at=rng.choice(run.cluster.nodes))
        run.cluster.must("region", "converged", at=FIRST_REGION)


# Releases


@operation("upgrade", needs=lambda shape: shape.mixed, leaves=partial(replace, mixed=False))
def upgrade(run, rng, fault):
    run.cluster.restart_on(run.cluster.python, run.cluster.old_nodes)
    with fault:
        run.cluster.wait_ready()


@operation("roll back", needs=lambda shape: not shape.finalized, leaves=partial(replace, mixed=True))
def roll_back(run, rng, fault):
    """Nodes can return even after all of them have run this release."""
    cluster = run.cluster
    upgrade(run, rng, run.no_fault)
    run.load.advance()
    cluster.restart_on(run.old_python, rng.sample(cluster.nodes, rng.randint(1, len(cluster.nodes))))
    with fault:
        cluster.wait_ready()


@operation(
    "finalize",
    "upgrade finalize",
    needs=lambda shape: not shape.finalized,
    leaves=partial(replace, mixed=False, finalized=True),
)
def finalize(run, rng, fault):
    cluster = run.cluster
    if cluster.old_nodes and cluster.tool("upgrade", "finalize", at=rng.choice(cluster.nodes))[0] == 0:
        run.report("an older node prevents finalizing", cluster.old_nodes[0].name, "the command has succeeded")
    upgrade(run, rng, run.no_fault)
    if run.plan.transport == "kafka":
        cluster.must("config", "set", "replication.ordering=local", at=rng.choice(cluster.regions))
    with fault:
        cluster.must("upgrade", "finalize", at=rng.choice(cluster.regions))
    until(lambda: all(cluster.get(node, "/v1/upgrade")["finalized"] for node in cluster.nodes), "all are finalized")


# Regions


def _move_homes_away(cluster, region):
    for home in cluster.homes():
        if home["region"] == region:
            cluster.move_home(home["database"] or home["prefix"], FIRST_REGION)


def _vacate(run, rng):
    """Choose a region other than the first, and move its homes away."""
    _move_homes_away(run.cluster, region := rng.choice(run.cluster.regions[1:]))
    return region


@operation("drain", "region drain", "region restore", needs=lambda shape: shape.regions > 1 and shape.direct)
def drain(run, rng, fault):
    region = _vacate(run, rng)
    # The fault can make a home fail over to the region, and the drain then asks for another move.
    vacate_again = partial(_move_homes_away, run.cluster, region)
    with fault:
        run.cluster.must("region", "drain", region, f"--to={FIRST_REGION}", at=FIRST_REGION, done=vacate_again)
        run.load.advance()
    checks.health_checks(run.cluster, region, failure=f"region {region} is drained")
    run.cluster.must("region", "restore", region, at=FIRST_REGION)
    checks.health_checks(run.cluster, region)


@operation("lost stand-in", needs=partitions.is_possible, quiet=True)
def lost_stand_in(run, rng, fault):
    region = _vacate(run, rng)
    if (counts := partitions.counts_around_a_restore(run.cluster, region)) != [1, 2]:
        run.report("a restore repeats no write of the stand-in", region, repr(counts))
    with fault:
        run.load.advance()


@operation("empty region", needs=lambda shape: partitions.is_possible(shape) and not shape.automatic, quiet=True)
def empty_region(run, rng, fault):
    region = _vacate(run, rng)
    run.cluster.must("config", "lead", FIRST_REGION, at=FIRST_REGION)
    run.cluster.wait_voters()
    if (replies := partitions.replies_of_an_emptied_region(run.cluster, region)) != {b"stored"}:
        run.report("an empty region serves nothing before it has its keys", region, repr(replies))
    if len(run.cluster.regions) == 2:  # half of the votes were on those disks
        run.cluster.must("config", "lead", FIRST_REGION, "--force", at=FIRST_REGION)
    with fault:
        run.load.advance()


@operation("fail region", "region fail", needs=lambda shape: shape.regions > 1)
def fail_region(run, rng, fault):
    region = rng.choice(run.cluster.regions[1:])
    with fault:
        run.cluster.must("region", "fail", region, "--force", at=FIRST_REGION)
        run.load.advance()
    run.cluster.must("region", "restore", region, at=FIRST_REGION)


@operation(
    "add region",
    needs=lambda shape: shape.regions < 5,
    leaves=lambda shape: replace(shape, regions=shape.regions + 1),
)
def add_region(run, rng, fault):
    cluster = run.cluster
    added = cluster.add(cluster.unused_region(), run.plan.further_size, "--join-cluster=true")
    with fault:
        cluster.start(added)
    cluster.wait_ready()
    run.follow_regions()


def _without_region(shape):
    return replace(shape, regions=shape.regions - 1)


@operation(
    "expel region",
    "region expel",
    needs=lambda shape: shape.regions > (3 if shape.automatic else 1),
    leaves=_without_region,
    during=_without_region,
    quiet=True,
)
def expel_region(run, rng, fault):
    cluster = run.cluster
    region = _vacate(run, rng)
    cluster.must("config", "lead", FIRST_REGION, at=FIRST_REGION)
    cluster.wait_voters()
    cluster.remove(cluster.up(region))
    run.follow_regions()
    run.load.resume()
    expel = partial(cluster.must, "region", "expel", region, at=FIRST_REGION)
    with fault:
        said = expel()
    if "run this command again" in said:
        cluster.wait_ready()
        said = expel()
    checks.abandoned_instances_are_reported(run, region, said)


@operation("replace region", needs=lambda shape: shape.regions > 1, during=_without_region, quiet=True)
def replace_region(run, rng, fault):
    expel_region(run, rng, run.no_fault)
    add_region(run, rng, fault)


@operation("replace witness", needs=lambda shape: shape.witness)
def replace_witness(run, rng, fault):
    cluster = run.cluster
    cluster.wait_voters()
    cluster.kill([cluster.witness])
    shutil.rmtree(cluster.witness.folder / "data")
    cluster.start([cluster.witness])
    with fault:
        run.load.advance()
    cluster.wait_voters()


@operation("change topology", "config set", needs=lambda shape: shape.regions > 2)
def change_topology(run, rng, fault):
    topology = rng.choice([*TOPOLOGIES.values()])
    regions = run.cluster.regions
    topology = topology.replace("r2", regions[2]).replace("r1", regions[1])
    with fault:
        run.cluster.must("config", "set", f"replication.topology={topology}", at=FIRST_REGION)


# Ownership


@operation("move home", "home move", needs=lambda shape: shape.homed and shape.regions > 1, clear=False)
@operation("clear home", "home clear", needs=lambda shape: shape.homed and shape.regions > 1, clear=True)
def move_home(run, rng, fault, clear):
    cluster = run.cluster
    homes = cluster.homes()
    with fault:
        for home in homes:
            keys = home["database"] or home["prefix"]
            if clear:
                cluster.must("home", "clear", *["--database"] * bool(home["database"]), keys, at=FIRST_REGION)
            region = rng.choice([region for region in cluster.regions if region != home["region"]])
            cluster.move_home(keys, region, f"--failover={home['failover']}")


def _can_take_over(shape):
    return shape.regional and shape.regions > 1


@operation("take over", "database take-over", "database discard", needs=_can_take_over, disturbed="take-over")
@operation("hand back", "database hand-back", needs=_can_take_over, disturbed="hand-back")
def take_over(run, rng, fault, disturbed):
    """Take an instance over and hand it back. Its region is down meanwhile, if the others are a majority."""
    cluster = run.cluster
    region = rng.choice(cluster.regions[1:])
    place = rng.choice([lane for lane in run.plan.lanes if lane.is_regional and not lane.is_cache]).place(region)
    lost = cluster.up(place.region) if len(cluster.regions) > 2 or cluster.witness else []
    before = run.ledger.settled[place]
    cluster.must("config", "lead", FIRST_REGION, at=FIRST_REGION)
    effects = plans.effects_of(run, "database", "take-over", *place, f"--as={ALIAS_DATABASE}", at=FIRST_REGION)
    run.taken_over.add(place)
    cluster.kill(lost)

    def move(verb, *options, held):
        def is_done():
            settings = cluster.get(cluster.first_up(FIRST_REGION), "/v1/config")["settings"]
            instance = settings.get("instances", {}).get(f"{place.database}/{place.region}", {})
            return bool(instance.get("holder")) == held and not instance.get("moving")

        with fault if verb == disturbed else run.no_fault:
            cluster.must("database", verb, *place, *options, at=FIRST_REGION, done=is_done)

    move("take-over", f"--as={ALIAS_DATABASE}", *["--force"] * (not lost), held=True)
    served = until(lambda: [read_database(cluster.first_up(FIRST_REGION), ALIAS_DATABASE)], "the holder serves")[0]
    instances = until(lambda: cluster.get(cluster.first_up(FIRST_REGION), "/v1/config"), "the settings")["settings"][
        "instances"
    ]
    plans.compare(run, effects, "writer", instances[f"{place.database}/{place.region}"]["holder"])
    cluster.start(lost)
    run.load.advance()
    move("hand-back", held=False)
    checks.checkpoint(run)
    copies.compare(run, "take-over", place, before, served)
    cluster.must("database", "discard", *place, "--force", at=FIRST_REGION)


operation("residency", needs=lambda shape: shape.regions > 1)(residency.restrict_and_release)
operation("erase")(erasure.erase_and_search)
_INDEX_COMMANDS = "FT.CREATE", "FT.ALTER", "FT.ALIASADD", "FT.ALIASUPDATE", "FT.ALIASDEL", "FT.DROPINDEX"
operation("reindex", *_INDEX_COMMANDS, quiet=True)(search.drop_and_create)
operation("hand off", needs=lambda shape: shape.nodes >= REPLICAS and not shape.mixed, quiet=True)(handoffs.hand_off)
operation("safeguards", needs=lambda shape: not shape.mixed, quiet=True)(safeguards.check)
operation("limited user")(users.limit_user)
operation("race", needs=races.is_possible, quiet=True)(races.race)
operation("partition", needs=partitions.is_possible, quiet=True)(partitions.partition)
operation("python client", needs=lambda shape: shape.finalized, quiet=True)(python_client.check)


def _is_replicated(shape):
    return shape.nodes >= REPLICAS and shape.finalized


def _is_sharded_among_regions(shape):
    return shape.nodes > REPLICAS and shape.regions > 1 and shape.direct and shape.finalized


def _has_ordered_homes(shape):
    return partitions.is_possible(shape) and shape.finalized


operation("empty node", needs=_is_replicated, quiet=True)(volumes.empty_node)
operation("rolled-back rights", needs=_is_replicated, quiet=True)(volumes.rolled_back_rights)
operation("sharded resync", needs=_is_sharded_among_regions, quiet=True)(partitions.sharded_resync)
operation("undeclared keys", needs=_has_ordered_homes, quiet=True)(undeclared_keys.check)


# Data


def _restore(run, *options, at):
    """Returns the output in the last region."""
    run.load.replace_registers()
    options += ("--allow-eviction",) * any(lane.is_cache for lane in run.plan.lanes)
    for lane in run.plan.lanes:
        if lane.lifetime == "noeviction":  # a full database would refuse the restore
            run.cluster.must("config", "set", f"databases.{lane.database}.maxmemory=0", at=FIRST_REGION)
    for region in at[:-1]:
        run.cluster.tool("restore", *options, at=region)
    return run.cluster.must("restore", *options, at=at[-1])


def _expect_flushed(run, place, values):
    """A flush deletes at the default level, like a client: a failover may set the deletes of a home's keys aside."""
    run.ledger.replace(place, {})
    rewritten = {writer.register for writer in run.load.writers}  # by the next checkpoint
    for lane in run.plan.lanes:
        if lane.failover == "automatic" and (lane.bucket or lane.database == place.database):
            for key, value in values.items():
                if key.startswith(lane.bucket.encode()) and key not in rewritten:
                    run.ledger.expect(place, key, Flushed(value), replace(lane, level="LOCAL_QUORUM"))


@operation("flush all", "FLUSHALL", quiet=True, command="FLUSHALL")
@operation("flush database", "FLUSHDB", quiet=True, command="FLUSHDB")
def flush(run, rng, fault, command):
    """Flush by mistake, go on working, and undo the flush."""
    cluster, ledger = run.cluster, run.ledger
    regions = rng.sample(cluster.regions, len(cluster.regions))
    backed_up, flushing, database = regions[0], regions[-1], rng.choice(run.plan.lanes).database
    backup, before = cluster.new_path("backup"), dict(ledger.settled)
    flushed = [place for place in run.places(flushing) if command == "FLUSHALL" or place.database == database]
    cluster.must("backup", backup, at=backed_up)
    with fault:
        cluster.command(flushing, database, command)
    for place in flushed:
        _expect_flushed(run, place, before[place])
    run.load.forget_versions()
    indexed, run.indexed = run.indexed, run.indexed - {place.database for place in flushed}
    checks.checkpoint(run)
    # The restore may be refused in the region that is backed up, but not in the one that flushed.
    said = _restore(run, backup, "--before-flush", "--existing=overwrite", at=[*dict.fromkeys([backed_up, flushing])])
    for advice in re.findall(r"did not record the region of the flush: restore it with (.+) at a node", said):
        cluster.must("restore", backup, *advice.split(), "--existing=overwrite", at=flushing)
    for place in flushed:
        ledger.replace(place, ledger.settled[place] | before[place])
    run.indexed = indexed
    checks.await_replication(cluster)


@operation("restore", "restore", quiet=True)
def restore(run, rng, fault):
    cluster = run.cluster
    region, backup, before = rng.choice(cluster.regions), cluster.new_path("backup"), dict(run.ledger.settled)
    cluster.must("backup", backup, at=rng.choice(cluster.regions))
    run.load.advance()
    checks.checkpoint(run)
    with fault:
        _restore(run, backup, "--existing=replace", at=[region])
    for place in run.places(region):
        run.ledger.replace(place, before[place])
    checks.await_replication(cluster)


@operation("backup", "backup")
def backup(run, rng, fault):
    region, before = rng.choice(run.cluster.regions), dict(run.ledger.settled)
    path = run.cluster.new_path("backup")
    with fault:
        run.cluster.must("backup", path, at=region)
    checks.checkpoint(run)
    copies.check_backup(run, path, rng.choice(run.cluster.regions), before)


@operation("export", "export")
def export(run, rng, fault):
    node, before = rng.choice(run.cluster.nodes), dict(run.ledger.settled)
    path = run.cluster.new_path("export")
    with fault:
        said = run.cluster.must("export", path, f"--from={copies.url(node)}", "--output=json", done=path.exists)
    checks.checkpoint(run)
    copies.check_export(run, path, node.region, before, said)


operation("live export")(way_back.follow_and_cut_over)
operation("live import", needs=lambda shape: shape.finalized)(way_in.follow_and_cut_over)
operation("guarded import", needs=lambda shape: shape.finalized, quiet=True)(way_in.guard)


@operation("import", "import", quiet=True)
def import_(run, rng, fault):
    node = rng.choice(run.cluster.nodes)
    path, contents, lane_of = copies.make_dump(run, node.region)
    for place, values in contents.items():
        for key, value in values.items():
            # An import writes at the default level, like a client: a failover may set its last keys aside.
            run.ledger.expect(place, key, OneOf(value), replace(lane_of[key], level="LOCAL_QUORUM"))
    run.load.resume()
    with fault:
        run.cluster.must("import", path, f"--to={copies.url(node)}")


@operation("swap", "SWAPDB", needs=lambda shape: shape.nodes <= REPLICAS)
def swap(run, rng, fault):
    one, other = map(Place, SWAP_DATABASES)
    key, before = b"swapped:%d" % rng.getrandbits(32), dict(run.ledger.settled)
    run.cluster.command(FIRST_REGION, one.database, "SET", key, "x")
    with Connection(run.cluster.leader()) as connection:
        connection.call("SWAPDB", *SWAP_DATABASES)
    run.ledger.replace(one, before[other])
    run.ledger.replace(other, before[one] | {key: string(b"x")})
    with fault:  # only its replication, because a swap of unknown outcome cannot be retried
        run.load.advance()


@operation(
    "functions", "FUNCTION LOAD", "FUNCTION DELETE", "FUNCTION RESTORE", "FUNCTION FLUSH", "SCRIPT LOAD", "SCRIPT FLUSH"
)
def functions(run, rng, fault):
    cluster = run.cluster

    def change(*words, libraries):
        cluster.command(rng.choice(cluster.regions), 0, "FUNCTION", *words)
        until(
            lambda: all(len(cluster.command(each, 0, "FUNCTION", "LIST")) == libraries for each in cluster.regions),
            f"FUNCTION {words[0]} reaches every region",
        )

    change("LOAD", "REPLACE", LIBRARY, libraries=2)
    payload = cluster.command(FIRST_REGION, 0, "FUNCTION", "DUMP")
    change("DELETE", "combination", libraries=1)
    with fault:
        change("RESTORE", payload, "REPLACE", libraries=2)
    change("FLUSH", libraries=0)
    cluster.command(FIRST_REGION, 0, "SCRIPT", "FLUSH")
    scripts.load(cluster)
