"""The offline form of `everwrite restore`, which makes a data directory."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import click

from everwrite.fs.files import PosixFiles
from everwrite.integrity.backup import MARKER, BackupInfo, read_marker, restore
from everwrite.server.commands.handlers.internal.erasures import Order
from everwrite.server.services.backup.erased import concerns, erasures_of, repository_erasures
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.offline_erasure import erase_restored, erasures_in
from everwrite.server.services.backup.repository import Repository
from everwrite.server.tools.cmdline.support.node_api import NodeAddress, node_session

__all__ = ["restore_without_erased"]


def restore_without_erased(
    backup: str, to: Path, source: str, scratch: Path | None, open_repository: Callable[[str], Repository]
) -> tuple[BackupInfo, int]:
    """Restore, and apply the erasures that `source` knows of. Returns the backup and the number of erased keys.

    Raises an `EverwriteError` or a usage error, and then leaves nothing in `to`.
    """
    orders = _erasures(source, read_marker(PosixFiles(), backup), scratch, open_repository)
    info = restore(backup, to)
    try:
        return info, erase_restored(to, orders) if orders else 0
    except BaseException:
        shutil.rmtree(to, ignore_errors=True)
        raise


def _erasures(
    source: str, info: BackupInfo, scratch: Path | None, open_repository: Callable[[str], Repository]
) -> list[Order]:
    if re.match("(?i)s3://", source) or Path(source, "REPOSITORY").is_file():
        (repository := open_repository(source)).catalog()  # checks the destination and the key
        return [*repository_erasures(repository, info.moment_ms, {info.origin >> 16})]
    if Path(source, MARKER).is_file() and read_marker(PosixFiles(), source).moment_ms < info.moment_ms:
        raise click.BadParameter(f"{source!r} is older than the backup to restore", param_hint="--erasures-from")
    if Path(source, "IDENTITY").is_file():
        orders, stores = erasures_in(Path(source), scratch)
    elif Path(source).exists() or not re.search(r"://|:\d+$", source):
        raise click.BadParameter(
            f"{source!r} is no HOST:PORT, backup destination, offline backup or data directory",
            param_hint="--erasures-from",
        )
    else:
        with node_session(NodeAddress().convert(source, None, None)) as fetch:
            nodes = Nodes(fetch)
            orders, stores = erasures_of(nodes), nodes.layout().stores
    return [order for order in orders if concerns(order, stores, info.moment_ms, {info.origin >> 16})]
