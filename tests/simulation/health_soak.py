"""Storms over many seeds: `python -m tests.simulation.health_soak --seeds 5000`, or `--of configuration` alone.

In `health` regions die, are cut off, mute, or stand still, and have bad disks and clocks; name servers always have to
send clients to some region that can serve. In `configuration` several believe that they lead, and no two may have
their way. In `homes` no two regions may write as the home of one bucket. A seed that fails is named.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Callable
from typing import Final

from tests.simulation.scenarios.config_world import check_leaders
from tests.simulation.scenarios.config_world import storm as configuration_storm
from tests.simulation.scenarios.health_world import storm as health_storm
from tests.simulation.scenarios.home_world import EXCLUDED, WITNESS
from tests.simulation.scenarios.home_world import storm as home_storm
from tests.support.sampling import FIRST_SEED


def _configuration(seed: int) -> None:
    check_leaders(configuration_storm(seed))


STORMS: Final[dict[str, Callable[[int], object]]] = {
    "health": health_storm,
    "configuration": _configuration,
    "homes": lambda seed: home_storm(seed, third=("", EXCLUDED, "", WITNESS)[seed % 4]),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--of", nargs="+", choices=STORMS, default=[*STORMS])
    parser.add_argument("--start", type=int, default=FIRST_SEED, help="the first seed")
    parser.add_argument("--seeds", type=int, help="how many; default 5000, or 500 of the longer storm `homes`")
    arguments = parser.parse_args()
    logging.disable()  # of each region that a name server finds changed
    failed = 0
    for name in arguments.of:
        seeds = arguments.seeds or (500 if name == "homes" else 5000)
        for seed in range(arguments.start, arguments.start + seeds):
            try:
                STORMS[name](seed)
            except AssertionError as error:
                failed += 1
                print(
                    f"{error}\nrepeat: python -m tests.simulation.health_soak --of {name} --start {seed} --seeds 1",
                    flush=True,
                )
        print(f"{name}: {seeds} seeds from {arguments.start}", flush=True)
    print(f"{failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
