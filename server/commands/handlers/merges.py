"""Merge rules that commands of several families share, as the command reference states them."""

from typing import Final

LAST_WRITER: Final = "The last writer wins; the conflict journal keeps the loser."
FIELD_LAST_WRITER: Final = "Writes to different fields all survive; for one field the last writer wins."
INCREMENTS_ADD: Final = "Increments from all regions add up."
ADD_WINS: Final = "An add wins over a concurrent remove."
REMOVES_SEEN: Final = "Removes the writes that it has seen; concurrent writes survive."
EXPIRY: Final = "The last change of the TTL wins."
AS_ENCLOSED: Final = "Replicates as its effects, each by the rule of its own command."
REPLACES: Final = "The newest replacement wins; the conflict journal keeps the loser. Other concurrent writes survive."
