"""The flags of notify-keyspace-events, as the configuration and CONFIG SET take them."""

from typing import Final

__all__ = ["normalize_keyspace_events"]

_ALL: Final = "g$lshzxetd"


def normalize_keyspace_events(flags: str) -> str:
    """Check the flags of notify-keyspace-events, and spell them as CONFIG GET does. Raises ValueError."""
    given = set(flags.replace("A", _ALL))
    if not given <= set(_ALL + "KEmn"):
        raise ValueError("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    if given >= set(_ALL):
        return "A" + "".join(flag for flag in "nKEm" if flag in given)
    return "".join(flag for flag in _ALL + "nKEm" if flag in given)
