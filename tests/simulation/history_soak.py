"""Long runs of the modes `serial` and `global`: `python -m tests.simulation.history_soak --level SERIAL`.

A seed that fails prints the command that replays it.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Iterable

from tests.simulation.harness.cluster import SKEW_MS
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.scenarios.levels import GlobalScenario, SerialScenario
from tests.support.sampling import FIRST_SEED

__all__ = ["check"]

LEVELS = {"SERIAL": SerialScenario, "GLOBAL_QUORUM": GlobalScenario}


def check(seeds: Iterable[int], operations: int, level: str, skew_ms: int = SKEW_MS) -> Counter[str]:
    """Play histories; what became of their operations. Raises `AssertionError` at the first that can't be."""
    outcomes: Counter[str] = Counter()
    for seed in seeds:
        try:
            outcomes.update(LEVELS[level](seed, EngineDisk, None, operations, skew_ms).run())
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    return outcomes


def soak(level: str, seeds: range, operations: int, skew_ms: int) -> bool:
    """Play histories until the end, or Ctrl-C, whatever fails; whether all were well."""
    outcomes: Counter[str] = Counter()
    played = failed = 0
    try:
        for seed in seeds:
            try:
                outcomes += check([seed], operations, level, skew_ms)
            except AssertionError as error:
                failed += 1
                print(
                    f"{level}: {error}\n  python -m tests.simulation.history_soak --level {level} "
                    f"--histories 1 --start {seed} "
                    f"--operations {operations} --skew-ms {skew_ms}",
                    flush=True,
                )
            played += 1
    finally:
        counts = ", ".join(f"{name} {count}" for name, count in outcomes.most_common())
        print(f"{level}: {played} histories of {operations} operations, {failed} can't be ({counts})", flush=True)
    return not failed


def main(arguments: list[str]) -> int:
    """Run the command; its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.history_soak", description=__doc__.partition("\n")[0]
    )
    parser.add_argument("--level", choices=LEVELS, nargs="+", default=list(LEVELS))
    parser.add_argument("--histories", type=int, default=50)
    parser.add_argument("--operations", type=int, default=1000, help="in each history")
    parser.add_argument("--start", type=int, default=FIRST_SEED, help="the first seed")
    parser.add_argument("--skew-ms", type=int, default=400, help="how far each clock may be off, either way")
    options = parser.parse_args(arguments)
    seeds = range(options.start, options.start + options.histories)
    well = [soak(level, seeds, options.operations, options.skew_ms) for level in options.level]
    return 0 if all(well) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
