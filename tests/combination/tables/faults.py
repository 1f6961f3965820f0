"""The faults, and the nodes that they hit.

A fault is a generator of `(cluster, victims, rng)`: it injects the fault, yields while that lasts, and undoes it.
"""

import shutil
import signal
from collections.abc import Callable
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from everwrite.fs.files import PosixFiles
from tests.cluster.frozen_clients import frozen_clients
from tests.combination import links
from tests.combination.connection import NEAR_FULL_DISK, Connection, Failed
from tests.combination.findings import Stuck, until
from tests.combination.network import SLOW
from tests.combination.small_volume import on_small_volume, squeezed
from tests.combination.tables.clusters import REPLICAS
from tests.faults import preload
from tests.simulation.harness.storage_faults import FAULTS as DAMAGE
from tests.simulation.harness.storage_faults import FILE_KINDS, JOURNAL_FILES, damage, paths_of, table_paths
from tests.support import data_directories
from tests.support.serving import request
from tests.support.volumes import can_mount


class Target(NamedTuple):
    choose: Callable  # (cluster, rng) -> nodes
    needs: Callable  # (shape) -> bool
    seconds: float  # long enough for the failover that it provokes


def _follower(cluster, rng):
    leader = cluster.leader()
    return [rng.choice([node for node in cluster.up(leader.region) if node is not leader])]


def _home(cluster, rng):
    return until(lambda: cluster.up(cluster.automatic_home()), "the automatic home is in a region that is up")


def _has_gateways(shape):
    return shape.nodes >= REPLICAS and shape.regions > 1 and shape.direct


TARGETS = {
    "leader": Target(lambda cluster, rng: [cluster.leader()], lambda shape: shape.nodes >= REPLICAS, 4),
    "follower": Target(_follower, lambda shape: shape.nodes >= REPLICAS, 2),
    "gateway": Target(lambda cluster, rng: [links.gateway(cluster)], _has_gateways, 7),
    "region": Target(lambda cluster, rng: cluster.up(rng.choice(cluster.up()).region), lambda shape: True, 3),
    "home": Target(_home, lambda shape: shape.automatic, 11),
    "witness": Target(lambda cluster, rng: [cluster.witness], lambda shape: shape.witness, 7),
}


class Fault(NamedTuple):
    inject: Callable
    needs: Callable  # (shape, name of the target) -> bool
    masked: bool  # at a leader, it causes no error for clients of the other nodes
    loses_votes: bool  # the victim may get a new store
    leaves_path: bool  # all nodes still reach each other, so replication and homed writes must resume during it


FAULTS = {}


def fault(
    name, needs=lambda shape, target: True, *, masked=False, loses_votes=False, at_witness=False, leaves_path=False
):
    def is_possible(shape, target):
        return needs(shape, target) and (at_witness or target != "witness")

    def register(function):
        FAULTS[name] = Fault(contextmanager(function), is_possible, masked, loses_votes, leaves_path)
        return function

    return register


def has_links(shape, target):
    return target in ("leader", "follower") or (shape.regions > 1 and shape.direct)


def _outbound(cluster, victims):
    return {(victim.name, node.name) for victim in victims for node in cluster.processes if node not in victims}


def _inbound(cluster, victims):
    return {pair[::-1] for pair in _outbound(cluster, victims)}


@fault("kill", masked=True, at_witness=True)
def kill(cluster, victims, rng):
    cluster.kill(victims)
    yield
    cluster.start(victims)


@fault("pause", masked=True, at_witness=True)
def pause(cluster, victims, rng):
    cluster.signal(victims, signal.SIGSTOP)
    yield
    cluster.signal(victims, signal.SIGCONT)


@fault("cut", has_links, masked=True, at_witness=True)
def cut(cluster, victims, rng):
    cluster.network.block(_inbound(cluster, victims) | _outbound(cluster, victims))
    yield
    cluster.network.heal(reset=rng.random() < 0.7)


@fault("cut inbound", has_links, masked=True, at_witness=True)
def cut_inbound(cluster, victims, rng):
    cluster.network.block(_inbound(cluster, victims))
    yield
    cluster.network.heal(reset=rng.random() < 0.5)


@fault("cut outbound", has_links, masked=True, at_witness=True)
def cut_outbound(cluster, victims, rng):
    cluster.network.block(_outbound(cluster, victims))
    yield
    cluster.network.heal(reset=rng.random() < 0.5)


@fault("cut one link", lambda shape, target: shape.witness and target in ("home", "witness"), at_witness=True)
def cut_one_link(cluster, victims, rng):
    """Both ends still reach the third site."""
    other = rng.choice(sorted({node.region for node in cluster.processes} - {victims[0].region}))
    cluster.note(f"the link to {other}")
    pairs = {(victim.name, node.name) for victim in victims for node in cluster.processes if node.region == other}
    cluster.network.block(pairs | {pair[::-1] for pair in pairs})
    yield
    cluster.network.heal(reset=rng.random() < 0.7)


def _has_detours(shape, target):
    return target in ("leader", "follower", "gateway") and shape.finalized


def _has_far_detours(shape, target):
    return _has_detours(shape, target) and _has_gateways(shape)


def lost_links(choose, cluster, victims, rng):
    """One node loses the links that `choose` gives, both ways or one way, silently or by a firewall's refusals."""
    [node] = victims
    links.cut(cluster, node, choose(cluster, node, rng), rng)
    yield
    cluster.network.heal(reset=rng.random() < 0.5)


def _site(cluster, node, rng):
    region = rng.choice(links.uplink(cluster, node)).region
    return [each for each in cluster.processes if each.region == region]


def _neighbour(cluster, node, rng):
    return [rng.choice([each for each in cluster.nodes if each.region == node.region and each is not node])]


for _name, _needs, _choose in (
    ("lost uplink", _has_far_detours, lambda cluster, node, rng: links.uplink(cluster, node)),
    ("lost site", _has_far_detours, _site),
    ("lost neighbour", _has_detours, _neighbour),
):
    fault(_name, _needs, leaves_path=True)(partial(lost_links, _choose))


@fault("slow links", has_links, at_witness=True)
def slow_links(cluster, victims, rng):
    cluster.network.throttle(_inbound(cluster, victims) | _outbound(cluster, victims), SLOW)
    yield
    cluster.network.heal(reset=False)


@fault("frozen clients", masked=True)
def frozen(cluster, victims, rng):
    pipeline = request("EVAL_RO", "return string.rep('p', 500000)", 1, "frozen") * 20
    with frozen_clients([node.redis_port for node in victims], 100 // len(victims), pipeline):
        yield


def is_one_replica(shape, target):
    return target in ("leader", "follower")


def _switches(node):
    """Outside the node's folder: links beside this file keep old tables, which a search for erased keys would find."""
    return node.folder.with_name(f"{node.name}.switches")


def _prepare(node, kind):
    """Read errors need a library in the node's process, from its next start on. Returns whether that is new."""
    if kind != "read error" or preload.VARIABLE in node.variables:
        return False
    preload.Switches(_switches(node)).close()
    node.variables |= {"LD_PRELOAD": str(preload.build(node.folder)), preload.VARIABLE: str(_switches(node))}
    return True


def _damage(cluster, node, path, kind, rng, *, tail=False):
    cluster.note(f"{kind} in {path}")
    if kind != "read error":
        damage(PosixFiles(), path, kind, rng, tail=tail)
        return
    used = len(Path(path).read_bytes().rstrip(b"\0")) or 1
    with closing(preload.Switches(_switches(node))) as switches:
        switches.fail_reads(Path(path), used - 1 if tail else rng.randrange(used))


def _start_damaged(cluster, node):
    """With a second replica down, the node may have the last copy of a write. It then asks for that replica."""
    logged = len(cluster.logs()[node.name])

    def asks():
        return cluster.being_replaced and "start the other replicas" in node.background.output()[logged:]

    cluster.launch([node])
    until(lambda: asks() or cluster.has_started(node), f"{node.name} starts")
    if asks():
        cluster.launch(cluster.being_replaced)
    cluster.wait_started([node])


def _damaged_file(cluster, victims, rng, patterns, *, tail=False):
    """Damage a file of a crashed node, which repairs itself."""
    [node] = victims
    data, files = node.folder / "data", PosixFiles()
    # The drain gives its writes at ONE a second copy.
    cluster.stop(victims)
    cluster.launch(victims)
    until(lambda: cluster.has_started(node), f"{node.name} starts")
    cluster.kill(victims)
    paths = rng.choice([found for pattern in patterns if (found := paths_of(files, str(data), pattern))])
    path, kind = paths[-1] if tail else rng.choice(paths), rng.choice(DAMAGE)
    _prepare(node, kind)
    _damage(cluster, node, path, kind, rng, tail=tail)
    yield
    _start_damaged(cluster, node)
    for old in (data / "damaged", *data.glob("conflicts.damaged-*")):
        shutil.rmtree(old, ignore_errors=True)  # as the status asks


@fault("damaged log", is_one_replica, loses_votes=True)
def damaged_log(cluster, victims, rng):
    yield from _damaged_file(cluster, victims, rng, [FILE_KINDS["log"]], tail=rng.random() < 0.7)


@fault("damaged metadata", is_one_replica, loses_votes=True)
def damaged_metadata(cluster, victims, rng):
    patterns = [pattern for kind, pattern in FILE_KINDS.items() if kind != "log"]
    yield from _damaged_file(cluster, victims, rng, [*patterns, *JOURNAL_FILES])


@fault("moved volume", masked=True)
def moved_volume(cluster, victims, rng):
    """The victims keep their stores, and so their votes. Those of the previous release only restart."""
    cluster.kill(victims)
    moved = [node.folder / "data" for node in victims if node not in cluster.old_nodes]
    stores = [data_directories.identity_of(data).store_id for data in moved]
    for data in moved:
        data_directories.reattach(data)
    yield
    cluster.start(victims)
    if stores != [data_directories.identity_of(data).store_id for data in moved]:
        raise Stuck("a moved volume has become another store")


@fault("rolled-back volume", is_one_replica)
def rolled_back_volume(cluster, victims, rng):
    """The victim runs on after a snapshot of its stopped or killed process, and is then put back to it."""
    [node] = victims
    data = node.folder / "data"
    rng.choice([cluster.stop, cluster.kill])(victims)
    snapshot = data_directories.take_snapshot(data, cluster.new_path("snapshot"))
    cluster.start(victims)
    yield
    cluster.stop(victims)  # the drain gives its writes at ONE a second copy
    if node not in cluster.old_nodes:
        cluster.note(f"roll back {node.name}")
        data_directories.roll_back(data, snapshot)
    shutil.rmtree(snapshot)
    logged = len(cluster.logs()[node.name])

    def has_noticed():
        return "event=rolled_back]" in node.background.output()[logged:]

    cluster.launch(victims)
    if node not in cluster.old_nodes:
        cluster.launch(cluster.being_replaced)  # the victim counts for no quorum until both others have answered
        until(lambda: has_noticed() or node not in cluster.nodes, f"{node.name} notices its rollback")
    cluster.wait_started(victims)


@fault("long outage", lambda shape, target: target != "region" or shape.regions > 1)
def long_outage(cluster, victims, rng):
    """The outage outlasts the retained log, so the victims need a resync."""
    cluster.kill(victims)
    yield
    for node in cluster.up():
        with suppress(Failed), Connection(node) as connection:
            connection.call("EW.COMPACT", "TRUNCATE")
    cluster.start(victims)


@fault("nearly full disk", is_one_replica, loses_votes=True)
def nearly_full_disk(cluster, victims, rng):
    """Any node may pass the victim's refusal on. Outside this fault, that reply is a finding."""
    [node] = victims
    if not can_mount():
        cluster.note("this user cannot mount a volume, so the fault does nothing")
        yield
        return
    with on_small_volume(cluster, node) as root:
        cluster.launch(cluster.being_replaced)  # a copy counts for no quorum until both others have answered
        members = list(cluster.nodes)
        NEAR_FULL_DISK.update(members)
        with squeezed(cluster, node, root):
            yield
    NEAR_FULL_DISK.difference_update(members)


def table_fault(kind, cluster, victims, rng):
    """Damages a table of one victim, which is running or has been killed. It must end up intact."""
    node, files, running = rng.choice(victims), PosixFiles(), rng.random() < 0.6
    if _prepare(node, kind) and running:
        cluster.stop([node])
        cluster.start([node])
    with suppress(Failed), Connection(node) as connection:
        connection.call("EW.COMPACT")
    cluster.signal([node], signal.SIGSTOP) if running else cluster.kill([node])
    for path in table_paths(files, str(node.folder / "data"))[:1]:
        _damage(cluster, node, path, kind, rng)
    cluster.signal([node], signal.SIGCONT) if running else cluster.start([node])
    yield
    if node in cluster.nodes:
        cluster.must("repair", "--thorough", "--dry-run", at=node)


def _has_table_copies(shape, target):
    return target in ("leader", "follower") or (shape.regions > 1 and shape.direct)


for _kind in DAMAGE:
    fault(f"table {_kind}", _has_table_copies)(partial(table_fault, _kind))
