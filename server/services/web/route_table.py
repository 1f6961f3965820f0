"""All routes, in the order in which they are matched and documented."""

from typing import Final

from everwrite.server.services.web.data import data_routes
from everwrite.server.services.web.routes import (
    backup_routes,
    cluster_routes,
    config_routes,
    conflict_routes,
    dashboard_routes,
    database_routes,
    erasure_routes,
    failover_routes,
    feed_routes,
    home_routes,
    lab_routes,
    node_routes,
    operation_routes,
    plan_routes,
    region_routes,
    repair_routes,
    ring_routes,
    takeover_routes,
    upgrade_routes,
)

__all__ = ["ROUTES"]

_MODULES: Final = (
    node_routes, data_routes, feed_routes, repair_routes, ring_routes, region_routes, failover_routes, takeover_routes,
    home_routes, database_routes, conflict_routes, config_routes, plan_routes, operation_routes, backup_routes,
    erasure_routes, upgrade_routes, cluster_routes, lab_routes, dashboard_routes,
)  # fmt: skip
ROUTES: Final = [route for module in _MODULES for route in module.ROUTES]
