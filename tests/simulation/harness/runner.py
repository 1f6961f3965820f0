"""Running seeds, and saying how to see one again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from tests.simulation.harness.disks import EngineDisk, ModelDisk
from tests.simulation.harness.engine_store import EngineStore
from tests.simulation.harness.scenario import MakeDisk, Scenario
from tests.simulation.scenarios.bandwidth import BandwidthScenario
from tests.simulation.scenarios.clocks import ClockScenario
from tests.simulation.scenarios.direct import DirectScenario
from tests.simulation.scenarios.expiry import ExpiryScenario
from tests.simulation.scenarios.homes import HomeScenario
from tests.simulation.scenarios.lasting_cuts import CutGlobalScenario, CutHomeScenario, CutSerialScenario
from tests.simulation.scenarios.leases import LeaseScenario
from tests.simulation.scenarios.levels import GlobalScenario, SerialScenario
from tests.simulation.scenarios.links import LinkScenario
from tests.simulation.scenarios.ordering import OrderingScenario
from tests.simulation.scenarios.policies import PoliciesScenario
from tests.simulation.scenarios.quorum import QuorumScenario
from tests.simulation.scenarios.regions import RegionsScenario
from tests.simulation.scenarios.relayed import RelayScenario
from tests.simulation.scenarios.residency import ResidencyScenario
from tests.simulation.scenarios.restricted_collection import OutageScenario
from tests.simulation.scenarios.returns import ReturnScenario
from tests.simulation.scenarios.sharded import ShardScenario
from tests.simulation.scenarios.storage import StorageScenario, StorageTransactionScenario
from tests.simulation.scenarios.table_faults import TableScenario, TableTransactionScenario
from tests.simulation.scenarios.transactions import TransactionScenario
from tests.simulation.scenarios.volumes import VolumeScenario, VolumeTransactionScenario
from tests.support.sampling import FIRST_PASS

MODES: Final = {
    "sessions": Scenario, "direct": DirectScenario, "quorum": QuorumScenario, "sharded": ShardScenario,
    "relayed": RelayScenario, "regions": RegionsScenario, "policies": PoliciesScenario, "clocks": ClockScenario,
    "bandwidth": BandwidthScenario, "expiry": ExpiryScenario, "leases": LeaseScenario,
    "transactions": TransactionScenario, "storage": StorageScenario, "storage-transactions": StorageTransactionScenario,
    "tables": TableScenario, "tables-transactions": TableTransactionScenario,
    "global": GlobalScenario, "serial": SerialScenario, "homes": HomeScenario, "residency": ResidencyScenario,
    "outage": OutageScenario, "returns": ReturnScenario, "links": LinkScenario, "ordering": OrderingScenario,
    "global-cut": CutGlobalScenario, "serial-cut": CutSerialScenario, "homes-cut": CutHomeScenario,
    "volumes": VolumeScenario, "volumes-transactions": VolumeTransactionScenario,
}  # fmt: skip
STORES: Final[dict[str, MakeDisk]] = {"engine": EngineDisk, "model": ModelDisk}
FIRST_PASS_SEEDS_MIN: Final = 10


class SeedFailed(AssertionError):
    """Something was wrong in the run of a seed; the message names the command that replays it."""


def run_seed(mode: str, store: str, seed: int, tell: Callable[[str], None] | None = None) -> dict[str, int]:
    """One run; returns counts of what happened. `tell` gets the transcript, line by line."""
    try:
        scenario = MODES[mode](seed, STORES[store], tell)
        counts = scenario.run()
        # The mode `direct` has no nodes, and ends with the same scan of its own.
        for node in getattr(scenario, "nodes", ()):
            if isinstance(node.store, EngineStore):
                node.store.shadow.step(scan=True)
        return counts
    except Exception as error:
        # Whatever a run raises is a finding.
        command = f"python -m tests.simulation --mode {mode} --store {store} --seed {seed}"
        raise SeedFailed(f"{type(error).__name__}: {error}\nreplay: {command}") from error


def run_seeds(
    mode: str, store: str, seeds: Iterable[int], failed: Callable[[SeedFailed], None] | None = None
) -> Counter[str]:
    """Many runs; `failed` is told of each that fails, without it the first one ends them. Returns summed counts."""
    totals: Counter[str] = Counter()
    for seed in seeds:
        try:
            totals.update(run_seed(mode, store, seed))
            totals["seeds"] += 1
        except SeedFailed as error:
            if failed is None:
                raise
            totals["failed"] += 1
            failed(error)
    return totals


def run_covering(
    mode: str, seeds: Iterable[int], events: Sequence[str], is_enough: Callable[[Counter[str]], bool] = bool
) -> Counter[str]:
    """Run seeds on the engine, and require each event in some run. Returns summed counts.

    A soak's first pass stops early once all events have occurred and the counts satisfy `is_enough`.
    """
    totals: Counter[str] = Counter()
    for seed in seeds:
        totals.update(run_seeds(mode, "engine", [seed]))
        may_stop = FIRST_PASS and totals["seeds"] >= FIRST_PASS_SEEDS_MIN
        if may_stop and all(totals[event] for event in events) and is_enough(totals):
            break
    missing = [event for event in events if not totals[event]]
    assert not missing, f"no run had any {', '.join(missing)}"
    return totals
