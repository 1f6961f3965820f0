"""The parts of the home subsystem for a node that a test puts together."""

from __future__ import annotations

from unittest.mock import AsyncMock

import trio

from everwrite.server.common.planning.changes import Conditions
from everwrite.server.common.planning.invariants import violations
from everwrite.server.common.settings.effective_rules import ClusterState
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.homes.drain_switch import DrainSwitch
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.homes import Homes
from everwrite.server.requests.quorum.shown_states import ShownStates


class HomeParts:
    """`homes`, `shown`, and a `switch` that waits for no stand-in. `options` are arguments of `Homes`."""

    def __init__(self, store, region, configured, coordination, remote, *, arrivals=None, across=None, **options):
        self.arrivals = arrivals = arrivals or Arrivals(store)
        defaults = {
            "regions": dict, "neighbours": list, "data_nodes": lambda _region: (),
            "changed": lambda *_: None, "leases_changed": lambda *_: None, "joined": bool,
        }  # fmt: skip
        table = HomeTable(store, region, configured, trio.current_time)
        self.homes = homes = Homes(store, table, arrivals, coordination, remote, **defaults | options)
        self.shown = ShownStates(store, arrivals, across, bool)
        self.switch = DrainSwitch(
            store, homes, leave_stand_in=AsyncMock(return_value=""), violation=self.violation, leave=AsyncMock()
        )

    def violation(self, change):
        """As `Planner.violation`, without settings."""
        homes = self.homes
        state = ClusterState({}, sorted({homes.region, *homes.regions()}), (), homes.current(), homes.drained())
        return next(violations(state, change, Conditions()), "")
