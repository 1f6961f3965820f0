"""The plan of a run, and how a seed draws it from the tables."""

import hashlib
from dataclasses import dataclass, replace

from tests.combination.tables import clusters, data
from tests.combination.tables.data import Lane
from tests.combination.tables.faults import FAULTS, TARGETS
from tests.combination.tables.operations import OPERATIONS

LANES, STEPS = 6, 6
STEPS_WITH_DEFAULTS = 3


@dataclass(frozen=True)
class Step:
    """An operation and the fault that overlaps it. `number` seeds its choices, also after others were removed."""

    number: int
    operation: str
    fault: str = ""
    target: str = ""

    def __str__(self):
        return f"step {self.number}: {self.operation}" + (f" + {self.fault} ({self.target})" if self.fault else "")

    def is_possible(self, shape):
        operation = OPERATIONS[self.operation]
        met = operation.during(shape)
        return operation.needs(shape) and (
            not self.fault or (TARGETS[self.target].needs(met) and FAULTS[self.fault].needs(met, self.target))
        )


@dataclass(frozen=True)
class Plan:
    seed: int
    regions: str
    layout: str
    topology: str
    transport: str
    release: str
    consumer: str
    lanes: tuple[Lane, ...] = ()
    steps: tuple[Step, ...] = ()
    steered: bool = False  # the seed alone draws another plan
    defaults: bool = False  # every region has three nodes, which run with default settings
    witness: str = "absent"
    cut: str = "none"

    def __str__(self):
        modes = ", steered" * self.steered + ", defaults" * self.defaults
        head = f"seed {self.seed}{modes}: {', '.join(self.cluster_rows)}"
        return "\n  ".join([head, *(f"lane: {lane}" for lane in self.lanes), *map(str, self.steps)])

    @property
    def cluster_rows(self):
        return [f"{table}={row}" for table, row in vars(self).items() if isinstance(row, str)]

    @property
    def sizes(self):
        """The number of nodes in each region."""
        count = clusters.REGIONS[self.regions]
        return (clusters.LAYOUTS[self.layout] + (self.further_size,) * count)[:count]

    @property
    def further_size(self):
        """The number of nodes in a region that the layout does not name, or that a step adds."""
        return clusters.REPLICAS if self.defaults else 1

    @property
    def needs_kafka(self):
        return self.transport == "kafka" or self.consumer == "sink"

    @property
    def regional_prefixes(self):
        return sorted({lane.bucket for lane in self.lanes if lane.scope in data.PREFIX_SCOPES})

    def first_shape(self):
        return clusters.Shape(
            regions=len(self.sizes),
            nodes=self.sizes[0],
            direct=self.transport != "kafka",
            mixed=self.release == "mixed",
            finalized=self.release != "mixed",
            homed=any(lane.failover for lane in self.lanes),
            automatic=any(lane.failover == "automatic" for lane in self.lanes),
            regional=any(lane.is_regional and not lane.is_cache for lane in self.lanes),
            was_sharded=self.sizes[0] > clusters.REPLICAS,
            witness=self.witness == "present",
        )

    def final_shape(self):
        """The shape after the last step; None if a step's precondition does not hold."""
        shape = self.first_shape()
        for step in self.steps:
            if not step.is_possible(shape):
                return None
            shape = OPERATIONS[step.operation].leaves(shape)
        return shape


def picker(seed):
    """Rendezvous hashing: a new row changes only the draws that it wins."""
    return lambda slot, rows: min(rows, key=lambda row: hashlib.blake2s(f"{seed} {slot} {row}".encode()).digest())


def _among_defaults(pick):
    def restricted(slot, rows):
        return pick(slot, [row for row in rows if row in clusters.DEFAULT_ROWS.get(slot.split()[0], rows)])

    return restricted


def draw(seed, steps=STEPS, *, defaults=False):
    """The plan of a seed. With fewer steps it is a prefix of the same plan."""
    return build(seed, steps, picker(seed), defaults=defaults)


def build(seed, steps, pick, *, defaults=False):
    """A valid plan in which `pick(slot, rows)` makes every choice."""
    if defaults:
        pick = _among_defaults(pick)

    def one_in(count, slot):
        return pick(slot, range(count)) == 0

    regions = pick("regions", clusters.REGIONS)
    count = clusters.REGIONS[regions]
    layout = pick("layout", [name for name, sizes in clusters.LAYOUTS.items() if len(sizes) <= count])
    transports = [name for name in clusters.TRANSPORTS if name != "kafka" or one_in(2, "kafka")]
    has_peers = count > 1 or clusters.LAYOUTS[layout][0] > 1
    plan = Plan(
        seed,
        regions,
        layout,
        topology=pick("topology", clusters.TOPOLOGIES) if count > 2 else "mesh",
        transport=pick("transport", transports) if count > 1 else "direct",
        release=pick("release", clusters.RELEASES) if one_in(2, "mixed") and has_peers else "current",
        consumer=pick("consumer", clusters.CONSUMERS) if one_in(2, "sink") else "feed",
        defaults=defaults,
    )
    direct = plan.transport != "kafka"
    if count == 2 and direct and plan.release == "current":
        plan = replace(plan, witness=pick("witness", clusters.WITNESSES))
    if count > 1 and direct and plan.release == "current" and plan.sizes[0] >= clusters.REPLICAS and one_in(3, "lasts"):
        plan = replace(plan, cut=pick("cut", clusters.LASTING_CUTS))
    voters = count + (plan.witness == "present")
    scopes = [name for name, scope in data.SCOPES.items() if scope.regions_min <= voters]
    scopes = [name for name in scopes if direct or not data.SCOPES[name].failover]
    levels = [level for level in data.LEVELS if direct or level not in data.GLOBAL_LEVELS]
    lanes = [
        Lane(
            pick(f"scope {number}", scopes),
            pick(f"level {number}", levels),
            pick(f"policy {number}", data.POLICIES),
            pick(f"names {number}", data.NAMES),
            pick(f"lifetime {number}", data.EVICTIONS if number == LANES - 1 else data.LIFETIMES),
        )
        for number in range(LANES)
    ]
    plan = replace(plan, lanes=tuple(dict.fromkeys(lanes)))
    for number in range(1, steps + 1):
        shape = plan.final_shape()
        possible = [name for name, row in OPERATIONS.items() if row.needs(shape)]
        if defaults:
            possible.remove("grow")  # regions keep three nodes
            if shape.regions > 2:
                possible.remove("add region")  # twelve nodes would starve each other on two cores
        step = Step(number, "none" if one_in(5, f"alone {number}") else pick(f"operation {number}", possible))
        if step.operation == "none" or not one_in(5, f"calm {number}"):
            shape = OPERATIONS[step.operation].during(shape)
            target = pick(f"target {number}", [name for name, row in TARGETS.items() if row.needs(shape)])
            fault = pick(f"fault {number}", [name for name, row in FAULTS.items() if row.needs(shape, target)])
            step = replace(step, fault=fault, target=target)
        plan = replace(plan, steps=(*plan.steps, step))
    return plan
