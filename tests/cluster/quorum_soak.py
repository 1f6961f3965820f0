"""Nodes of a region under load, killed one after the other: `python -m tests.cluster.quorum_soak --seconds 120`.

No acknowledged write may be lost or missed, and the histories of contended keys must be linearizable.

With `--nodes 5` they hold three replicas of each key. `--faults kill cut` cuts nodes off, too; `Nemesis` lists the
faults. What follows `--` goes to `everwrite serve`, as in `-- --durability=os`.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from tests.cluster.contention import contending
from tests.cluster.links import running_links
from tests.cluster.processes import Region
from tests.cluster.quorum_history import Outcome, violations
from tests.cluster.quorum_load import Load, Nemesis, check_end
from tests.cluster.stopped import check_stopped
from tests.faults import preload
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

__all__ = ["run"]


def _settable_clocks(region: Region, folder: Path, cleanup: ExitStack) -> list[preload.Switches]:
    library = preload.build(folder)
    clocks = [cleanup.enter_context(closing(preload.Switches(node.folder / "switches"))) for node in region.nodes]
    for node, clock in zip(region.nodes, clocks, strict=True):
        node.variables |= {"LD_PRELOAD": str(library), preload.VARIABLE: str(clock.path)}
    return clocks


def run(
    folder: Path,
    seconds: float,
    *,
    nodes: int = 3,
    threads: int = 4,
    seed: int = 0,
    faults: Sequence[str] = ("kill",),
    options: Sequence[str] = (),
) -> Load:
    """Load a region and harm its nodes for so long; then check the end: what everybody is answered, and what replicas
    hold on disk. Raises AssertionError with what was wrong."""
    with running_links() as links, ExitStack() as cleanup:
        region = Region(folder, nodes, *options, links=links)
        cleanup.callback(region.end)
        clocks = _settable_clocks(region, folder, cleanup) if "skew" in faults else []
        region.start().wait_leaders()
        load = Load(region, threads, seed)
        nemesis = Nemesis(region, seed, faults, clocks)
        with contending(region, seed) as contention:
            load.start()
            try:
                nemesis.run(seconds)
            finally:
                load.stop()
        check_end(region, load)
        wrong = load.errors + violations(load.history) + contention.violations()
        print(f"contended: {dict(contention.outcomes)}")
        outcomes = {outcome.value: count for outcome, count in load.history.outcomes.items()}
        done = dict(nemesis.done)
        print(f"{done}, {load.history.count()} requests, writes {outcomes}, refused {dict(load.refusals)}")
        assert not wrong, f"{len(wrong)} wrong:\n" + "\n".join(wrong[:50])
        assert nemesis.done
        assert load.history.outcomes[Outcome.ACKNOWLEDGED]
        eventually(region.quiet, seconds=60.0, what="all nodes have what they follow")
        keys = check_stopped({region.name: region.stop()})
        print(f"{len(keys)} keys, the same at all replicas")
        return load


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--threads", type=int, default=4)
    parser.add_argument("--seed", type=int, default=FIRST_SEED)
    parser.add_argument("--faults", nargs="+", choices=Nemesis.FAULTS, default=["kill"])
    parser.add_argument("options", nargs="*", help="for `everwrite serve`, after --")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        run(
            Path(folder),
            arguments.seconds,
            nodes=arguments.nodes,
            threads=arguments.threads,
            seed=arguments.seed,
            faults=arguments.faults,
            options=arguments.options,
        )


if __name__ == "__main__":
    main()
