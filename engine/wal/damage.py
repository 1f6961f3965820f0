"""The error of a reader that meets damage in the log of an open store."""

from everwrite.errors import LogCutError

__all__ = ["LogDamageError"]


class LogDamageError(LogCutError):
    """The log is unreadable at `position`. The store has a later checkpoint, which may still wait for its flush."""

    def __init__(self, message: str, *, position: int = 0) -> None:
        super().__init__(message)
        self.position = position
