"""The read-only section `instances` of the configuration: where each instance of a regional database is served.

An instance is listed from its first takeover on. Only takeovers and hand-backs change it, so that a rollback or an old
file cannot bring back a generation that was sealed.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from everwrite.crdt.database_keys import DATABASES, instance_id
from everwrite.server.conf.global_settings import Settings, Value, regional_in

__all__ = ["SECTION", "Instance", "database_ids", "instance_in", "instances_in", "with_instances_of"]

SECTION: Final = "instances."


class Instance(NamedTuple):
    """The instance of database `number` that belongs to `region`.

    After a takeover, the region `holder` serves it as database `alias`. While it is `moving`, nobody writes it, and it
    is copied to the generation `latest`.
    """

    number: int
    region: str
    generation: int = 0
    holder: str = ""
    alias: int = 0
    latest: int = 0
    moving: bool = False

    def __str__(self) -> str:
        return f"database {self.number} of {self.region}"

    @property
    def id(self) -> int:
        """The database id of its current generation."""
        return instance_id(self.number, self.region, self.generation)

    @property
    def writer(self) -> str:
        """The region that executes its writes."""
        return self.holder or self.region

    def problem(self) -> str:
        """What an operator still has to do about it; empty if it is served by its own region."""
        if self.moving:
            return f"{self} is being moved, and refuses writes: if that does not end, repeat the command"
        command = f"`everwrite database hand-back {self.number} {self.region}`"
        return self.holder and f"{self.holder} serves {self} as database {self.alias}: to end that, run {command}"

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
    generation, alias, latest = (int(settings.get(path + name, 0)) for name in ("generation", "alias", "latest"))
    holder, moving = str(settings.get(path + "holder", "")), bool(settings.get(path + "moving"))
    return Instance(number, region, generation, holder, alias, latest, moving)


def instances_in(settings: Settings) -> list[Instance]:
    """The instances that were ever taken over, sorted."""
    names = {path.removeprefix(SECTION).rpartition(".")[0] for path in settings if path.startswith(SECTION)}
    parts = (name.partition("/") for name in names)
    return sorted(instance_in(settings, int(number), region) for number, _, region in parts)


def database_ids(settings: Settings, region: str) -> list[int]:
    """The id that each database number selects in a region."""
    ids = list(range(DATABASES))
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
