"""The read-only section `instances` of the configuration: the generation of each instance, and where it is served.

Only moves change it, so that a rollback or an old file cannot undo a takeover. Generations are those that release 0.3
has made by copying a database.
"""

from typing import Final, NamedTuple

from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES, database_prefix, instance_id
from everwrite.server.common.settings.global_settings import Settings, Value, regional_in

__all__ = ["SECTION", "Instance", "database_ids", "instance_in", "instances_in", "with_instances_of"]

SECTION: Final = "instances."


class Instance(NamedTuple):
    """The instance of database `number` that belongs to `region`.

    After a takeover, the region `holder` serves it as database `alias`. While it is `moving`, nobody writes it.
    Its last move began at `sealed_ms`, in the generation `previous`.

    The instance of `ALL_REGIONS` is the global database. The move of its home at `sealed_ms` has sealed the generation
    `previous`, and a node has the copy once it has applied the positions `copied`. Release 0.3 copies into the
    generation `latest`, and writes no unused generation except the one with the id `opened`.
    """

    number: int
    region: str
    generation: int = 0
    holder: str = ""
    alias: int = 0
    latest: int = 0
    moving: bool = False
    sealed_ms: int = 0
    previous: int = 0
    copied: str = ""
    opened: int = 0

    def __str__(self) -> str:
        return f"database {self.number}" if self.is_global else f"database {self.number} of {self.region}"

    @property
    def is_global(self) -> bool:
        """Whether all regions share it."""
        return self.region == ALL_REGIONS

    @property
    def copy_positions(self) -> dict[int, int]:
        """`copied` as a version vector."""
        pairs = (each.split(":") for each in self.copied.split())
        return {int(origin, 16): int(timestamp, 16) for origin, timestamp in pairs}

    @property
    def move_prefix(self) -> bytes:
        """The prefix that names its moves."""
        return database_prefix(self.number if self.is_global else self.id)

    @property
    def epoch(self) -> int:
        """The epoch of the only move under which a regional instance may be written; 0 if it has had none."""
        return self.sealed_ms << 16 if self.previous == self.generation else 0

    @property
    def id(self) -> int:
        """The database id of its current generation."""
        return instance_id(self.number, self.region, self.generation)

    @property
    def writer(self) -> str:
        """The region that executes its writes."""
        return self.holder or self.region

    def changes(self) -> dict[str, Value | None]:
        """The settings that describe it, by path; None for those that have their default."""
        fields = {name: getattr(self, name) for name in self._field_defaults}
        return {
            f"{SECTION}{self.number}/{self.region}.{name}": (float(value) if type(value) is int else value) or None
            for name, value in fields.items()
        }


def instance_in(settings: Settings, number: int, region: str) -> Instance:
    """A region's instance of a database, whether or not it is listed."""
    path = f"{SECTION}{number}/{region}."
    defaults = Instance._field_defaults.items()
    return Instance(number, region, *(type(default)(settings.get(path + name, default)) for name, default in defaults))


def instances_in(settings: Settings) -> list[Instance]:
    """The instances that were ever taken over or sealed, sorted."""
    names = {path.removeprefix(SECTION).rpartition(".")[0] for path in settings if path.startswith(SECTION)}
    parts = (name.partition("/") for name in names)
    return sorted(instance_in(settings, int(number), region) for number, _, region in parts)


def database_ids(settings: Settings, region: str) -> list[int]:
    """The id that each database number selects in a region."""
    ids = [0, *(instance_in(settings, number, ALL_REGIONS).id for number in range(1, DATABASES))]
    for number in regional_in(settings):
        ids[number] = instance_in(settings, number, region).id
    for instance in instances_in(settings):
        if instance.holder == region:
            ids[instance.alias] = instance.id
    return ids


def with_instances_of(settings: Settings, other: Settings) -> dict[str, Value]:
    """`settings`, with the section `instances` of `other` in place of their own."""
    kept = {path: value for path, value in settings.items() if not path.startswith(SECTION)}
    return kept | {path: value for path, value in other.items() if path.startswith(SECTION)}
