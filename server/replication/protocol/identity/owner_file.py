"""The file `owner`, which binds a data directory to one cluster, region and node.

A directory is bound while it is the original store of a ring member that has met another node. Any other may change
its owner: that of an embedded store or a lone node, a removed node's, a copy and a restored backup.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from everwrite.api.database import Database
from everwrite.errors import ConfigError, CorruptionError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.replica.identity import decode_identity, encode_identity, has_same_inodes, place_of
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.residency import plan_in

__all__ = ["OwnerFile"]


class _Owner(msgspec.Struct, frozen=True):
    cluster: str
    region: str
    node: str
    store_id: int = 0
    has_met_peers: bool = False

    def __str__(self) -> str:
        return f"node {self.region}/{self.node} of the cluster {self.cluster!r}"

    @property
    def names(self) -> tuple[str, str, str]:
        return self.cluster, self.region, self.node


class OwnerFile:
    """The owner of the directory of `config`. Call `check` before its store is opened, and then `claim`.

    Methods raise ConfigError for another node's directory, and StorageError.
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config, self._file = config, RingFile(config.data, "owner")
        self._wanted = _Owner(config.cluster, config.region, config.node)
        self._stored: _Owner | None = None
        with suppress(CorruptionError):  # with both copies damaged, the directory learns its owner again
            saved = self._file.load()
            self._stored = None if saved is None else msgspec.msgpack.decode(saved, type=_Owner)

    def check(self) -> None:
        """Refuse a directory that is bound to another node, without changing it."""
        owner, data = self._stored, self._config.data
        if not (data / "IDENTITY").exists() or (owner is not None and owner.names == self._wanted.names):
            return
        if owner is None:
            # Of an earlier release. Only its ring shows that it has had another name.
            with suppress(StorageError):
                rings = self._rings()
                if rings and not any(self._wanted.node in ring.nodes for ring in rings.values()):
                    _renew_if_moved(data)
            return
        if self._is_member(owner) and _is_original(data, owner.store_id):
            raise ConfigError(
                f"{data} belongs to {owner}, but was started as {self._wanted}; nothing was changed. Attach this "
                f"node's own directory, or start with an empty one. To rename its owner on purpose, delete "
                f"{self._file.path.name} and {self._file.mirror.name} in it"
            )
        _renew_if_moved(data)

    def claim(self, store: Database) -> None:
        """Record the configured node as the owner, unless that would take restricted keys to another region."""
        before, own = self._stored, (self._wanted.region, self._wanted.node)
        if before is None:
            has_met_peers = any(place != own for place in origin_names(store).values())
        elif before.names == self._wanted.names:
            has_met_peers = before.has_met_peers
        else:
            self._check_residency(before, store)
            has_met_peers = False
        self._save(_Owner(*self._wanted.names, store.store_id, has_met_peers))

    def note_peer(self) -> None:
        """Record that a node of the cluster has connected."""
        if self._stored is not None:
            self._save(msgspec.structs.replace(self._stored, has_met_peers=True))

    def _save(self, owner: _Owner) -> None:
        if owner != self._stored:
            # A full disk must not keep a node from starting. The next connection or start tries again.
            with suppress(StorageError):
                self._file.save(msgspec.msgpack.encode(owner))
                self._stored = owner

    def _rings(self) -> dict[str, Ring]:
        saved = RingFile(self._config.data, "ring").load()
        return {} if saved is None else {ring.region: ring for ring in decode_rings(saved)}

    def _is_member(self, owner: _Owner) -> bool:
        nodes = {(region, node) for region, ring in self._rings().items() for node in ring.nodes}
        return owner.has_met_peers and len(nodes) > 1 and (owner.region, owner.node) in nodes

    def _check_residency(self, before: _Owner, store: Database) -> None:
        config, plan = self._config, plan_in(store)
        regions = {config.region, *(peer.region for peer in config.peers)}
        if before.cluster != config.cluster or config.certs is None or regions.isdisjoint(self._rings()):
            return  # it starts another deployment
        if any(excluded(rules, config.region) - excluded(rules, before.region) for rules in (plan.old, plan.new)):
            raise ConfigError(
                f"{config.data} has the data of {before}, but was started as {self._wanted}, and residency rules keep "
                f"some of those keys out of {config.region}. Delete it there, and start with an empty directory"
            )


def _is_original(directory: Path, store_id: int) -> bool:
    path = directory / "IDENTITY"
    try:
        identity = decode_identity(PosixFiles().read_file(path), str(path))
    except CorruptionError:
        return True  # or else the wrong node would set the store aside
    if identity.store_id != store_id or not (directory / "LOCK").exists():
        return False
    return has_same_inodes(identity.place, place_of(str(directory)))


def _renew_if_moved(directory: Path) -> None:
    """Make a store on another device open as a copy. With a new owner it may be one of many clones of a disk image."""
    files, path = PosixFiles(), directory / "IDENTITY"
    lock = files.lock(directory / "LOCK")
    try:
        identity, place = decode_identity(files.read_file(path), str(path)), place_of(str(directory))
        if identity.place != place and has_same_inodes(identity.place, place):
            files.replace_file(path, encode_identity(identity._replace(place="copy")))
    finally:
        lock.release()
