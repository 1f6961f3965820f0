"""The stored keys of the Redis databases, for Python; databases.pxd has the format, ids and native functions."""

from typing import Final

__all__ = [
    "ALL_REGIONS",
    "DATABASES",
    "DATABASE_ID_MAX",
    "GENERATIONS",
    "LATE_MARK",
    "RECORD_MARK",
    "SCOPE_PINS",
    "client_key",
    "database_number",
    "database_of",
    "database_pin",
    "database_prefix",
    "instance_id",
    "instances_prefix",
    "is_instance",
    "is_regional_id",
    "recorded_key",
    "region_tag",
    "reserved_range_end",
    "without_generation",
]

# In place of a region: the instance that all regions share. Its tag is 0, so its generation 0 is the global database.
ALL_REGIONS: Final = "*"
DATABASES: Final = 16
DATABASE_ID_MAX: Final = (1 << 31) - 1
GENERATIONS: Final = 128
_GENERATION_SHIFT: Final = 24
_MARK: Final = b"\0ew.db\0"
# The name of a record of EW.ONCE: this mark, a slot, a salt, and the stored key of the command.
RECORD_MARK: Final = b"\0ew.once\0"
# The slots that begin so hold the late writes of a former owner.
LATE_MARK: Final = RECORD_MARK + b"\xfflate"
_RECORD_PREFIX_BYTES: Final = 23
# The pins that put the regional keys of a pinned database into the partition of its global keys, with its number.
SCOPE_PINS: Final = {_MARK + bytes([DATABASES + number]): number for number in range(1, DATABASES)}
_REGION_TAGS: Final = (1 << 20) - 1
# Of the bits of an id that the letters of an instance's prefix spell.
_SHIFTS: Final = range(4, 32, 4)


def database_number(database: int) -> int:
    """The number by which clients select the database with this id."""
    return database % DATABASES


def is_instance(database: int) -> bool:
    """Whether an id is that of a regional instance, or of a later generation of a global database."""
    return database >= DATABASES


def is_regional_id(database: int) -> bool:
    """Whether an id is that of one region's instance of a regional database."""
    return without_generation(database) >= DATABASES


def instance_id(number: int, region: str, generation: int = 0) -> int:
    """The id of a region's instance, or that of `ALL_REGIONS`. Raises ValueError for arguments out of range."""
    if not 0 <= generation < GENERATIONS:
        raise ValueError(f"an instance has a generation from 0 to {GENERATIONS - 1}, not {generation}")
    if not 0 <= number < DATABASES:
        raise ValueError(f"a database has a number from 0 to {DATABASES - 1}, not {number}")
    import hashlib  # slow to load, and an embedded store has no regions

    digest = hashlib.sha256(region.encode()).digest()
    tag = 0 if region == ALL_REGIONS else int.from_bytes(digest[:8], "big") % _REGION_TAGS + 1
    return generation << _GENERATION_SHIFT | tag * DATABASES + number


def without_generation(database: int) -> int:
    """The id of the same instance in generation 0."""
    return database & (1 << _GENERATION_SHIFT) - 1


def region_tag(database: int) -> int:
    """The bits of an id that name its region, which equal `instance_id(0, region)`; 0 for a global database."""
    return without_generation(database) - database_number(database)


def instances_prefix(number: int) -> bytes:
    """The prefix that all instances of a regional database share."""
    return _MARK + bytes([DATABASES + number])


def database_prefix(database: int) -> bytes:
    """The prefix of a database's stored keys; empty for database 0.

    Raises ValueError unless `database` is 0 to 15, or the id of an instance.
    """
    if 0 <= database < DATABASES:
        return _MARK + bytes([database]) if database else b""
    if not 0 < database <= DATABASE_ID_MAX or not without_generation(database):
        raise ValueError(f"a database has a number from 0 to {DATABASES - 1}, not {database}")
    return instances_prefix(database_number(database)) + bytes(ord("a") + (database >> at & 15) for at in _SHIFTS)


def database_pin(database: int) -> bytes:
    """The pin of a `PlacementRule` that keeps a database in one partition. Raises ValueError unless it is 0 to 15."""
    if not 0 <= database < DATABASES:
        raise ValueError(f"a database has a number from 0 to {DATABASES - 1}, not {database}")
    return database_prefix(database) or _MARK + b"\0"


def database_of(key: bytes) -> int:
    """The id of a stored key's database."""
    code = key[len(_MARK)] if len(key) > len(_MARK) and key.startswith(_MARK) else 0
    if code < DATABASES or code >= 2 * DATABASES:
        return code if code < DATABASES else 0
    letters = key[len(_MARK) + 1 : len(_MARK) + 1 + len(_SHIFTS)]
    if len(letters) < len(_SHIFTS):
        return database_number(code)
    instance = sum((letter - ord("a") & 15) << at for letter, at in zip(letters, _SHIFTS, strict=True))
    if code == DATABASES and (letters.strip(b"abcdefghijklmnop") or not is_regional_id(instance)):
        return 0
    return instance & DATABASE_ID_MAX | database_number(code)


def client_key(stored: bytes) -> bytes:
    """A stored key as the clients of its database name it."""
    return stored[len(database_prefix(database_of(stored))) :] if stored.startswith(_MARK) else stored


def recorded_key(key: bytes) -> bytes:
    """The stored key that a record of EW.ONCE belongs to; any other key itself."""
    return key[_RECORD_PREFIX_BYTES:] if key.startswith(RECORD_MARK) else key


def reserved_range_end(key: bytes) -> bytes | None:
    """The first key after the range that hides `key` from database 0; None if database 0 shows `key`."""
    if database := database_of(key):
        if not database_number(database):
            last = len(_MARK) + len(_SHIFTS)
            return key[:last] + bytes([key[last] + 1])
        return _MARK + bytes([DATABASES if key[len(_MARK)] < DATABASES else 2 * DATABASES])
    return RECORD_MARK[:-1] + b"\1" if key.startswith(RECORD_MARK) else None
