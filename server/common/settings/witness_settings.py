"""The node setting `witness`, and the cluster setting `replication.witness` that overrides it."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from everwrite.server.common.util.addresses import NAME_PATTERN, split_address

__all__ = ["NO_WITNESS", "WITNESS_ALLOWED", "WITNESS_PATH", "WitnessAddress", "witness_in"]

WITNESS_PATH: Final = "replication.witness"
NO_WITNESS: Final = "none"
WITNESS_ALLOWED: Final = f"REGION@HOST:PORT, or {NO_WITNESS}"


class WitnessAddress(NamedTuple):
    """The region in a witness's certificate, and its peer address."""

    region: str
    address: str

    def __str__(self) -> str:
        return f"{self.region}@{self.address}"

    @classmethod
    def parse(cls, text: str) -> WitnessAddress | None:
        """None for `none`. Raises ValueError."""
        if text.strip().lower() == NO_WITNESS:
            return None
        region, _, address = text.strip().partition("@")
        if not re.match(NAME_PATTERN, region):
            raise ValueError(text)
        split_address(address)
        return cls(region, address)

    @classmethod
    def normalize(cls, given: object) -> str:
        """The stored form of the setting. Raises ValueError."""
        return str(cls.parse(str(given)) or NO_WITNESS)


def witness_in(settings: Mapping[str, object], configured: str) -> WitnessAddress | None:
    """The witness of a node whose own setting is `configured`."""
    return WitnessAddress.parse(str(settings.get(WITNESS_PATH, configured)))
