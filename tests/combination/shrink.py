"""Shortening the plan of a failed run."""

from dataclasses import replace


def _simpler(plan):
    """Plans with less in them, the largest cuts first."""
    for field in ("steps", "lanes"):
        items = getattr(plan, field)
        for size in sorted({len(items), len(items) - 1, len(items) // 2, 1} - {0, -1}, reverse=True):
            for start in range(0, len(items), size):
                yield replace(plan, **{field: items[:start] + items[start + size :]})
    for index, step in enumerate(plan.steps):
        if step.fault and step.operation != "none":
            for part in (replace(step, fault="", target=""), replace(step, operation="none")):
                yield replace(plan, steps=(*plan.steps[:index], part, *plan.steps[index + 1 :]))


def shrink(plan, fails, runs):
    """The smallest valid plan for which `fails` is true that at most `runs` calls of it find."""
    tried = set()
    while len(tried) < runs:
        candidate = next(
            (each for each in _simpler(plan) if each not in tried and each.lanes and each.final_shape()), None
        )
        if candidate is None:
            break
        tried.add(candidate)
        if fails(candidate):
            plan = candidate
    return plan
