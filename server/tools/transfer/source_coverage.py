"""Tells what a copy that is read through one node's Redis port lacks of its cluster."""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from everwrite.client.replies import ErrorReply
from everwrite.errors import ProtocolError
from everwrite.server.common.settings.coverage import Coverage
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.report import Report

__all__ = ["await_coverage"]


def await_coverage(
    source: Connection, report: Report, lacks: Callable[[str], None] | None = None, *, is_export: bool = False
) -> Coverage | None:
    """Wait until an Everwrite source has the writes of all regions, and tell `lacks` what its listings leave out.

    By default that is a warning. An export reads the regional keys of other regions there. Call it before the first
    read. Returns None for any other server, and for a node that cannot tell.
    """
    if "everwrite_version" not in source.info(b"server"):
        return None
    lacks = lacks or report.warn
    [reply] = source.pipeline([(b"EW.COVERAGE",)])
    if isinstance(reply, ErrorReply):
        _warn_of_other_regions(source, lacks, str(reply))
        return None
    try:
        coverage = msgspec.json.decode(reply, type=Coverage)
    except (msgspec.DecodeError, TypeError) as error:
        raise ProtocolError(f"{source.endpoint}: the reply to EW.COVERAGE is malformed: {error}") from None
    for text in replace(coverage, standbys=is_export).warnings():
        lacks(text)
    if not is_export:
        report.gaps = msgspec.to_builtins(coverage.gaps())
    return coverage


def _warn_of_other_regions(source: Connection, lacks: Callable[[str], None], cause: str) -> None:
    if source.residency_warning:
        lacks(source.residency_warning)
    fields = source.info(b"replication")
    peers = (value for name, value in fields.items() if name.startswith("peer") and value.startswith("region="))
    if others := sorted({each.partition(",")[0].removeprefix("region=") for each in peers} - {fields.get("region")}):
        lacks(
            f"the copy lacks any regional keys of {', '.join(others)}, and may lack their latest writes; the node "
            f"cannot tell which: {cause}"
        )
