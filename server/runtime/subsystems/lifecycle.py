"""The view that subsystems have of the node that contains them."""

from typing import Any, Protocol

__all__ = ["Lifecycle"]


class Lifecycle(Protocol):
    """The state of the whole node. Subsystems must not read it until the node is assembled."""

    @property
    def state(self) -> str:
        """One of "starting", "ready", "draining" and "failed"."""
        ...

    @property
    def uptime_seconds(self) -> float: ...
    def ready_reasons(self) -> list[str]: ...
    def data_ready_reasons(self) -> list[str]: ...
    def status(self) -> dict[str, Any]: ...
