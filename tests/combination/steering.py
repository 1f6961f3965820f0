"""Steering a seed's plan towards the pairs that have not run. Unsteered seeds need thousands of runs for them."""

import random
from dataclasses import replace

from tests.combination.pairs import pairs_of
from tests.combination.plan import STEPS, build, picker

ATTEMPTS = 3000


def _cost(plan):
    """In nodes. Clients and tools cost about as much as four, and a broker as two. Links through it double a node."""
    return 4 + 2 * plan.needs_kafka + sum(plan.sizes) * (2 if plan.transport == "kafka" else 1)


def steer(seed, covered, steps=STEPS, is_wanted=lambda plan: True):
    """Hill-climb over the seed's choices, for the most new pairs per cost. Without a gain, its plan is unchanged."""
    rng, drawn, options = random.Random(seed), picker(seed), {}

    def scored(choices):
        def pick(slot, rows):
            options[slot] = rows
            if choices.get(slot) not in rows:
                choices[slot] = drawn(slot, rows)
            return choices[slot]

        plan = build(seed, steps, pick)
        return len(pairs_of(plan) - covered) / _cost(plan) if is_wanted(plan) else -1, plan

    choices = {}
    best, plan = scored(choices)
    for _ in range(ATTEMPTS):
        slots = rng.sample(sorted(options), rng.randint(1, 3))
        changed = choices | {slot: rng.choice([*options[slot]]) for slot in slots}
        score, candidate = scored(changed)
        if score > best:
            plan = replace(candidate, steered=True)
        if score >= best:
            best, choices = score, changed
    return plan
