"""Pairwise coverage of the tables' rows.

Two rows of data count as a pair only within one lane, and an operation and a fault only within one step.
"""

from collections import defaultdict
from functools import cache
from itertools import combinations, product

from tests.combination.plan import draw
from tests.combination.tables.clusters import REPLICAS
from tests.combination.tables.commands import cases_of
from tests.combination.tables.operations import OPERATIONS

SAMPLE_SEEDS = 5000


@cache
def _planned_types(lane):
    return {"string"} | {case.type for case in cases_of(lane)}


def pairs_of(plan, types=None):
    """The pairs of a plan. `types` limits them to the types of each lane that had an acknowledged write."""
    cluster, data, events = plan.cluster_rows, set(), set()
    pairs = set(combinations(cluster, 2))
    for lane in plan.lanes:
        if written := [f"type={name}" for name in (_planned_types(lane) if types is None else types.get(lane, ()))]:
            rows = [f"{table}={row}" for table, row in vars(lane).items()]
            pairs.update(combinations(rows, 2), product(rows, written))
            data.update(rows, written)
    shape = plan.first_shape()
    for step in plan.steps:
        rows = [f"{table}={row}" for table, row in vars(step).items() if table != "number" and row]
        holds = {"release=mixed": shape.mixed, "layout=sharded": shape.nodes > REPLICAS}
        pairs.update(combinations(rows, 2), product([row for row in cluster if holds.get(row, True)], rows))
        events.update(rows)
        shape = OPERATIONS[step.operation].leaves(shape)
    return pairs.union(product(cluster, data), product(data, events))


def valid_pairs():
    """The pairs that seeds can draw. Sampling them avoids a second copy of the preconditions."""
    pairs = set()
    for seed in range(SAMPLE_SEEDS):
        pairs |= pairs_of(draw(seed))
    return pairs


def report(covered, valid):
    missing = defaultdict(list)
    for one, other in sorted(valid - covered):
        missing[one].append(other)
    lines = [f"{one} has not run with: {', '.join(others)}" for one, others in missing.items()]
    return "\n".join([*lines, f"{len(covered & valid)} of {len(valid)} pairs have run"])
