"""Running seeds, and saying how to see one again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from tests.simulation.bandwidth import BandwidthScenario
from tests.simulation.clocks import ClockScenario
from tests.simulation.direct import DirectScenario
from tests.simulation.disks import EngineDisk, ModelDisk
from tests.simulation.engine_store import EngineStore
from tests.simulation.expiry import ExpiryScenario
from tests.simulation.homes import HomeScenario
from tests.simulation.leases import LeaseScenario
from tests.simulation.levels import GlobalScenario, SerialScenario
from tests.simulation.policies import PoliciesScenario
from tests.simulation.quorum import QuorumScenario
from tests.simulation.regions import RegionsScenario
from tests.simulation.relayed import RelayScenario
from tests.simulation.residency import ResidencyScenario
from tests.simulation.restricted_collection import OutageScenario
from tests.simulation.scenario import MakeDisk, Scenario
from tests.simulation.sharded import ShardScenario
from tests.simulation.storage import StorageScenario, StorageTransactionScenario
from tests.simulation.table_faults import TableScenario, TableTransactionScenario
from tests.simulation.transactions import TransactionScenario

MODES: Final = {
    "sessions": Scenario, "direct": DirectScenario, "quorum": QuorumScenario, "sharded": ShardScenario,
    "relayed": RelayScenario, "regions": RegionsScenario, "policies": PoliciesScenario, "clocks": ClockScenario,
    "bandwidth": BandwidthScenario, "expiry": ExpiryScenario, "leases": LeaseScenario,
    "transactions": TransactionScenario, "storage": StorageScenario, "storage-transactions": StorageTransactionScenario,
    "tables": TableScenario, "tables-transactions": TableTransactionScenario,
    "global": GlobalScenario, "serial": SerialScenario, "homes": HomeScenario, "residency": ResidencyScenario,
    "outage": OutageScenario,
}  # fmt: skip
STORES: Final[dict[str, MakeDisk]] = {"engine": EngineDisk, "model": ModelDisk}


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
