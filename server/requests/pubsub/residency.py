"""Keeps the names of restricted keys out of the notifications and subscriptions that go to another region."""

import re
from typing import Final

from everwrite.crdt.database_keys import DATABASES, database_prefix, instance_id
from everwrite.crdt.key_filter import KeyFilter
from everwrite.server.requests.pubsub.topics import PATTERN, Publication

__all__ = ["names_key", "without_key"]

_NOTIFICATION: Final = re.compile(rb"__key(space|event)@(\d\d?)__:")
# It lasts as long as the link, since it stands for any number of subscriptions.
_ALL_KEYS: Final = PATTERN, b"__keyspace@*", 1


def names_key(message: Publication, keys: KeyFilter, region: str) -> bool:
    """Whether a message for the subscribers in `region` is a notification about one of the `keys`."""
    _, channel, payload = message
    if (found := _NOTIFICATION.match(channel)) is None or (number := int(found[2])) >= DATABASES:
        return False
    key = channel[found.end() :] if found[1] == b"space" else payload
    # It does not say whether the key is global or in that region's taken-over instance.
    return any(database_prefix(database) + key in keys for database in (number, instance_id(number, region)))


def without_key(count: tuple[int, bytes, int]) -> tuple[int, bytes, int]:
    """A subscription count, widened to all keys if its channel or pattern names one."""
    return _ALL_KEYS if count[1].startswith(b"__keyspace@") else count
