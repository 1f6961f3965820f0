"""The tables of a cluster file that describe the deployment, and not the nodes' own settings."""

import math
import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from everwrite.errors import translating
from everwrite.server.common.settings.config import suggestion
from everwrite.server.common.util.addresses import NAME_ALLOWED, NAME_PATTERN
from everwrite.util.quantities import parse_size

__all__ = ["NODES_SERVICE", "Backup", "Kubernetes", "Resources", "read_table"]

# The headless Service that gives each pod its DNS name.
NODES_SERVICE: Final = "everwrite-nodes"


class Resources(msgspec.Struct, frozen=True):
    """What each node gets: `cpu` in cores, and two sizes."""

    cpu: float = 1
    memory: str = "4GiB"
    disk: str = "50GiB"

    def __post_init__(self) -> None:
        if not 0.001 <= self.cpu < math.inf:
            raise ValueError("cpu: must be a number of cores above 0")
        for name, text in ("memory", self.memory), ("disk", self.disk):
            with translating(ValueError, ValueError, f"{name}: "):
                size = parse_size(text)
            if size < 256 << 20:
                raise ValueError(f"{name}: must be at least 256MiB")


class Backup(msgspec.Struct, frozen=True):
    """Scheduled backups of `regions`, by default of the first one. `options` are more for `everwrite backup`."""

    destination: str
    every: str = "24h"
    keep: str | int | None = None
    regions: tuple[str, ...] = ()
    encrypt: bool = True
    archive_log: bool = True
    options: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not re.fullmatch(r"s3://[^/].*|/.*[^/].*", self.destination):
            raise ValueError("destination: must be s3://BUCKET/PATH, or the absolute path of a directory")
        if not all(each.isprintable() for each in self.schedule()):
            raise ValueError("must not contain control characters")

    @property
    def is_remote(self) -> bool:
        """Whether the destination is no directory."""
        return self.destination.startswith("s3://")

    def schedule(self) -> list[str]:
        """The arguments of `everwrite backup` that the table gives."""
        keep = [] if self.keep is None else [f"--keep={self.keep}"]
        return [self.destination, f"--every={self.every}", *keep, *["--archive-log"] * self.archive_log, *self.options]

    def arguments(self, address: str, standby: str, *, tls: bool) -> list[str]:
        """The arguments of `everwrite` for the node at `address`, with a bundle in /etc/everwrite.

        `standby` is the region whose schedule the command only takes over; empty if it is a region's own.
        """
        files = {"password-file": "password", "tls-ca": tls and "ca.pem", "key-file": self.encrypt and "backup.key"}
        given = (f"--{option}=/etc/everwrite/{name}" for option, name in files.items() if name)
        return ["backup", f"--node={address}", *given, *self.schedule(), *[f"--standby={standby}"] * bool(standby)]


class Kubernetes(msgspec.Struct, frozen=True):
    """Where the pods run, and their `image`; by default `everwrite:VERSION`."""

    namespace: str
    image: str = ""

    def __post_init__(self) -> None:
        if not re.match(NAME_PATTERN, self.namespace):
            raise ValueError(f"namespace: must be {NAME_ALLOWED}")
        if not re.fullmatch(r"[\w./:@-]*", self.image, re.ASCII):
            raise ValueError("image: must be like registry.example/everwrite:0.7.0")

    def host_names(self, region: str, node: str) -> list[str]:
        """The names under which a node is reached inside its Kubernetes cluster."""
        domains = ("", f".{self.namespace}", f".{self.namespace}.svc", f".{self.namespace}.svc.cluster.local")
        return [name + domain for name in (f"everwrite-{region}", f"{node}.{NODES_SERVICE}") for domain in domains]


def read_table[Table: msgspec.Struct](
    file: Mapping[str, Any], name: str, kind: type[Table], source: str, problems: list[str]
) -> Table | None:
    """The table `name` of a cluster file. None if it is absent, or if its faults were added to `problems`."""
    if (table := file.get(name)) is None:
        return None
    known = list(kind.__struct_fields__)
    if isinstance(table, dict) and (unknown := [key for key in table if key not in known]):
        problems += (f"{source}: {name}: {key}: unknown key; {suggestion(key, known)}" for key in unknown)
        return None
    try:
        return msgspec.convert(table, kind)
    except msgspec.ValidationError as error:
        problems.append(f"{source}: {name}: {str(error).replace('`$.', '`')}")
        return None
