"""Which stored keys a region's clients see. A mirror's cursor is valid only while that stays the same."""

import zlib
from typing import TYPE_CHECKING

import msgspec

from everwrite.crdt.key_map import KeyMap
from everwrite.server.common.placement.residency import Rules, excluded

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["MirrorView"]


class MirrorView:
    """Computes `Selection.mirror`, and remembers the last one."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._inputs: tuple[KeyMap, Rules] | None = None
        self._digest = 0

    def digest(self, key_map: KeyMap) -> int:
        """Never 0. Regions that see the same keys have the same digest."""
        rules = self._membership.residency.plan.serving
        if self._inputs != (key_map, rules):
            stems = [key_map.stored(each, prefix) for each in key_map.ids for prefix in (b"", *key_map.prefixes)]
            lacked = sorted(excluded(rules, self._membership.identity.region).classes()) if rules else []
            self._inputs, self._digest = (key_map, rules), zlib.crc32(msgspec.msgpack.encode([stems, lacked])) + 1
        return self._digest
