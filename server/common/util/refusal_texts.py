"""The words of refusals that cross the wire without a code, and on which their receiver acts.

Released nodes send exactly these words, so they are protocol: never reword one. No other control flow may depend on
the text of our own errors, apart from a RESP error's code; `error_responses.py` maps RESP errors to HTTP statuses.
"""

import enum

__all__ = ["RefusalText", "without_counts"]


class RefusalText(enum.StrEnum):
    """A part of a refusal's text. The sender formats it into its message, and the receiver looks for it."""

    UNREADABLE_TABLE = "a table cannot be read"  # by a backup; the node repairs it, or declines the next snapshot
    DAMAGED_TOO = "it has a damaged table itself"  # so the asking node must not discard its store
    UNFILLED = "it does not have all keys of its partitions"  # another replica has to run the job
    NO_MAJORITY = "a majority of the regions"  # is reachable to change the configuration
    NEEDS_KEEPER = ".keeper="  # a prefix that has keys is to become regional

    def occurs_in(self, refusal: object) -> bool:
        """Whether a text or an exception has these words."""
        return self.value in str(refusal)


def without_counts(error: Exception) -> str:
    """An error's text for people, without the `(required N, alive M)` that clients parse."""
    return str(error).partition(" (required ")[0]
