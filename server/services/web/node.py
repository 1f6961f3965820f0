"""The interface through which routes and metrics read a running node."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from everwrite.server.services.inspection.inspector import InspectedNode

if TYPE_CHECKING:
    from everwrite.server.common.util.fair_shares import ByteBudget
    from everwrite.server.control.healing.manual_repair import ManualRepair
    from everwrite.server.control.planning.planner import Planner
    from everwrite.server.control.region_health.manual_failover import Failing
    from everwrite.server.control.rings.ring_changes import Pin, Traffic
    from everwrite.server.requests.deferred.intake import Intake
    from everwrite.server.requests.homes.forwarding.forwarder import HomeForwarder
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.mover import Mover
    from everwrite.server.requests.scatter.key_pages import KeyPages
    from everwrite.server.search.serving.service import Search
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.backup.source import BackupSource
    from everwrite.server.services.conflicts.journal import Journal
    from everwrite.server.services.feed.service import Feed
    from everwrite.server.services.inspection.history.service import History
    from everwrite.server.services.inspection.inspector import Inspector
    from everwrite.server.services.inspection.workload import Workload
    from everwrite.server.services.web.routes.lab_routes import LabHost
    from everwrite.server.services.web.transport.adapter import HttpServer

__all__ = ["HttpNode"]


class HttpNode(InspectedNode, Protocol):
    """The parts of a node that HTTP uses. The runtime's `Web`, in a higher layer, implements it."""

    access: Access
    backups: BackupSource
    failing: Failing
    feed: Feed
    forwarder: HomeForwarder
    history: History
    homes: Homes
    http: HttpServer
    http_buffers: ByteBudget
    inspector: Inspector
    intake: Intake
    journal: Journal
    key_pages: KeyPages
    lab: LabHost | None  # None outside a lab
    mover: Mover
    planner: Planner
    repairs: ManualRepair
    search: Search
    workload: Workload

    @property
    def forwarded(self) -> Mapping[str, int]: ...
    @property
    def multi_key_traffic(self) -> Traffic: ...
    @property
    def pin(self) -> Pin: ...
    def finalize_upgrade(self) -> None: ...
    def missed_writes(self) -> Mapping[str, int]: ...
    def origin_names(self) -> Mapping[int, tuple[str, str]]: ...
    def status(self) -> dict[str, Any]: ...
