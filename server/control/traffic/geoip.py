"""The file that says where addresses are, in MaxMind's format: opened, and opened anew when there is another one."""

import logging
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.common.dns.geography import Places, says_where
from everwrite.server.common.dns.message import Address
from everwrite.server.common.settings.file_changes import signature_of

if TYPE_CHECKING:
    from everwrite.server.common.dns.zone import Zone

__all__ = ["GeoFile"]

logger = logging.getLogger("everwrite.dns")

LOOK_SECONDS: Final = 2.0
# So many records are read to find out whether a file is about places at all.
TRIED: Final = 1000


class GeoFile:
    """Has a zone go by what a file says, and by each file that takes its place.

    The first is read at once. Raises ConfigError when it can't be; unless `strict`, that is logged, and the zone goes
    without until there is a good one.
    """

    def __init__(self, zone: Zone, path: Path, *, strict: bool = True) -> None:
        self._zone = zone
        self._path = path
        self._seen = signature_of([path])
        if find_spec("maxminddb") is None:
            raise ConfigError("GeoIP lookups need maxminddb: pip install 'everwrite[geoip]'")
        try:
            zone.places = self._read()
        except ConfigError as error:
            if strict:
                raise
            logger.error("GeoIP is off until the file is valid: %s [event=geoip_refused]", error)

    async def run(self) -> None:
        """Look for another file now and then, until cancelled. One that can't be read changes nothing."""
        while True:
            await trio.sleep(LOOK_SECONDS)
            seen = await trio.to_thread.run_sync(signature_of, [self._path], abandon_on_cancel=True)
            if None in seen or seen == self._seen:
                continue
            self._seen = seen
            try:
                self._zone.places = await trio.to_thread.run_sync(self._read, abandon_on_cancel=True)
            except ConfigError as error:
                logger.error("the previous GeoIP database stays in use: %s [event=geoip_refused]", error)
                continue
            self._zone.version += 1
            logger.info("reloaded the GeoIP database %s [event=geoip]", self._path)

    def _read(self) -> Places:
        import maxminddb

        try:
            # Not mapped: whoever writes into the file instead of replacing it would end the process.
            reader = maxminddb.open_database(str(self._path), maxminddb.MODE_MEMORY)
            tried = [record for _, record in islice(reader, TRIED)]
        except OSError as error:
            raise ConfigError(f"{self._path}: can't be read: {error.strerror or error}") from None
        except (maxminddb.InvalidDatabaseError, ValueError) as error:
            raise ConfigError(f"{self._path}: is no database in MaxMind's format, or damaged: {error}") from None
        if not any(map(says_where, tried)):
            kind = reader.metadata().database_type
            raise ConfigError(
                f"{self._path}: is of the type {kind}, which has no locations: use a city or country database"
            )

        def find(address: Address) -> tuple[Any, int]:
            try:
                found: tuple[Any, int] = reader.get_with_prefix_len(address)
            except maxminddb.InvalidDatabaseError, ValueError:
                # Damaged, or of IPv4 alone.
                return None, 0
            return found

        return Places(self._zone.map, find)
