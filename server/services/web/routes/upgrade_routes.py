"""Upgrades over HTTP: show the cluster version, and finalize it."""

from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.common.settings.global_config import WITNESS_NODE
from everwrite.server.services.inspection.upgrade_status import UpgradeStatus
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.routing import STATUS, Routes

if TYPE_CHECKING:
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()

CONFIRM_SECONDS: Final = 10.0
POLL_SECONDS: Final = 0.2


@ROUTES.add("GET /v1/upgrade", STATUS, response=UpgradeStatus)
async def show(node: HttpNode) -> object:
    """Get the cluster version, and the release of each node."""
    return await node.inspector.upgrade()


@ROUTES.add("POST /v1/upgrade/finalize", response=UpgradeStatus)
async def finalize(node: HttpNode) -> object:
    """Finalize an upgrade, after which no node can return to the previous release."""
    status = await node.inspector.upgrade()
    if status.obstacles:
        raise ApiError(409, "upgrade_refused", f"nothing was changed: {'; '.join(status.obstacles)}")
    if status.finalized:
        return status
    node.finalize_upgrade()
    with trio.move_on_after(CONFIRM_SECONDS):
        while _unconfirmed(status := await node.inspector.upgrade()):  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
    if missing := _unconfirmed(status):
        message = (
            f"the cluster is finalized at version {status.release}, but {', '.join(missing)} did not confirm it. "
            "A node adopts the version when it reconnects: see `everwrite status`"
        )
        raise ApiError(503, "unavailable", message)
    return status


def _unconfirmed(status: UpgradeStatus) -> list[str]:
    behind = (each.node for each in status.nodes if each.cluster_version != status.release)
    return [name for name in behind if name.partition("/")[2] != WITNESS_NODE]
