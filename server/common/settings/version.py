"""Which release this is: told to peers, in INFO, among the metrics, and on the command line."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Final, NamedTuple

__all__ = ["PREVIOUS_RELEASE", "REDIS_VERSION", "RELEASE", "UNKNOWN", "Release", "software_version"]

# The version of Redis that clients and scripts are told.
REDIS_VERSION: Final = "7.4.0"
UNKNOWN: Final = "unknown"


class Release(NamedTuple):
    """A release without its patch number, which changes no format."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


RELEASE: Final = Release(0, 7)
# The only other release that may run in the same cluster.
PREVIOUS_RELEASE: Final = Release(0, 6)


# Cached, because the package may be upgraded under a running node.
@cache
def software_version() -> str:
    """The version of the installed package; `UNKNOWN` in a source tree that isn't installed."""
    try:
        return version("everwrite")
    except PackageNotFoundError:
        return UNKNOWN
