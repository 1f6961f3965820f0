"""Keeps a new node from being open to everyone while it lacks the cluster's users."""

from typing import TYPE_CHECKING, Final

from everwrite.server.commands.auth.directory import Directory, encode_user
from everwrite.server.commands.auth.rules import DEFAULT, OPEN_DEFAULT, User, apply_rules
from everwrite.server.replication.protocol.wire.messages import Basis, Hello

if TYPE_CHECKING:
    from everwrite.server.control.region_health.loading_gate import LoadingGate
    from everwrite.server.replication.replicator.replication import Replicator

__all__ = ["FirstUsers"]

RECORD_BYTES_MAX: Final = 64 << 10  # in a hello
# Commands on keys get LOADING, which clients retry.
_UNINFORMED: Final = encode_user(apply_rules(OPEN_DEFAULT, [b"-@admin", b"-@pubsub"]))


class FirstUsers:
    """Exchanges the user `default` in hellos, which precede any forwarded command.

    Until an established peer has greeted it, or it has bootstrapped, a new node without a password has no admin.
    """

    def __init__(self, directory: Directory, replicator: Replicator, gate: LoadingGate) -> None:
        self._directory, self._peers = directory, replicator.peers
        self._gate, self._membership = gate, replicator.membership
        is_new = replicator.version.current.basis is Basis.NEW and len(self._peers) > 0
        if is_new and gate.closed and not directory.local_digests:
            directory.assume_default(_UNINFORMED)
        replicator.hello_checks.append(self._peer_greeted)
        gate.on_open.append(self._opened)
        directory.watchers.append(lambda _before: self._announce())
        self._announce()

    def _peer_greeted(self, hello: Hello) -> None:
        if hello.default_user and (self._gate.closed or not self._membership.stores):
            self._directory.assume_default(hello.default_user)
        elif hello.version is not None and hello.version.basis is not Basis.NEW:
            self._opened()

    def _opened(self) -> None:
        self._directory.refresh()
        if self._directory.assumed_default == _UNINFORMED:
            self._directory.assume_default(b"")

    def _announce(self) -> None:
        record = self._directory.records.get(DEFAULT, self._directory.assumed_default)
        if len(record) > RECORD_BYTES_MAX:
            record = encode_user(User(b""))
        self._peers.own_default_user = b"" if record == _UNINFORMED else record
