"""The profile of a cluster: its nodes and login, so that commands need no options.

`cluster init` writes it to the cluster directory, and links the user's first one from the configuration directory.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

import click
import msgspec

from everwrite.errors import ConfigError
from everwrite.server.common.util.versioned_json import decode_versioned

if TYPE_CHECKING:
    from everwrite.server.common.settings.cluster_file import Cluster

__all__ = ["PROFILE_FILE", "PROFILE_VARIABLE", "load_profile", "remember", "write_profile"]

PROFILE_FILE: Final = "profile.json"
PROFILE_VARIABLE: Final = "EVERWRITE_PROFILE"


class ProfileNode(msgspec.Struct, frozen=True):
    """A node, with its HTTP port as `[https://]HOST:PORT`."""

    name: str
    region: str
    address: str


class Profile(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of `PROFILE_FILE`. Its files are relative to its directory."""

    version: Literal[1]
    cluster: str
    nodes: Annotated[list[ProfileNode], msgspec.Meta(min_length=1)]
    password_file: str
    tls_ca: str | None = None


def write_profile(cluster: Cluster, directory: Path) -> None:
    """Write the profile of a cluster directory. Raises `ConfigError`."""
    from everwrite.server.common.settings.bundles import update_file

    scheme = "https://" * cluster.client_tls
    nodes = [ProfileNode(each.name, each.region, scheme + each.endpoint("http_port")) for each in cluster.members]
    # The issuer of an operator's own certificate is the system's to trust, or is named by --tls-ca.
    is_issuer = cluster.client_tls and not any("tls.cert" in each.settings for each in cluster.members)
    profile = Profile(1, cluster.name, nodes, "password", "ca.pem" if is_issuer else None)
    update_file(directory / PROFILE_FILE, msgspec.json.format(msgspec.json.encode(profile)) + b"\n")


def _link() -> Path:
    return Path(click.get_app_dir("everwrite")) / PROFILE_FILE


def load_profile() -> Profile | None:
    """The profile in use, with absolute files; None if there is none. Raises `ConfigError`."""
    named = os.environ.get(PROFILE_VARIABLE)
    path = _link() if named is None else Path(named)
    if named == "" or (named is None and not path.exists()):
        return None
    try:
        profile = decode_versioned(path.read_bytes(), Profile, 1, path)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"{path}: is no usable profile ({error}): repeat `everwrite cluster init`") from None
    directory = path.resolve().parent
    files = {name: str(directory / file) for name in ("password_file", "tls_ca") if (file := getattr(profile, name))}
    return msgspec.structs.replace(profile, **files)


def remember(path: Path) -> bool:
    """Use a profile from now on, unless another one is in use. Returns whether commands use this one."""
    if (named := os.environ.get(PROFILE_VARIABLE)) is not None:
        return Path(named).resolve() == path.resolve()
    link = _link()
    with suppress(OSError):  # the caller then names the variable
        if not link.exists():
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)  # its cluster directory is gone
            link.symlink_to(path.resolve())
    return link.resolve() == path.resolve()
