"""`everwrite dns`, for tests and measurements that ask where clients are sent."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from dnslib import RR, DNSRecord

from everwrite.server.common.placement.steering import SERVING
from tests.cluster.processes import HOST, Background
from tests.support import eventually, free_port

__all__ = ["resolve", "running_name_server", "serving"]

ZONE: Final = "db.example"


@contextmanager
def running_name_server(folder: Path, regions: Sequence[str], nodes: Iterable[str], *options: str) -> Iterator[int]:
    """The port of a name server that asks `nodes` (`host:port`) how the regions are."""
    port = free_port()
    words = [f"--region={region}=192.0.2.{number}" for number, region in enumerate(regions)]
    words += [f"--node={node}" for node in nodes]
    server = Background(["dns", f"--zone={ZONE}", f"--port={port}", *words, *options], folder, "dns")
    try:
        eventually(lambda: "answering for" in server.output(), what="the name server answers")
        yield port
        assert server.stop(signal.SIGTERM) == 0, server.output()
    finally:
        server.end()


def _ask(port: int, kind: str) -> list[RR]:
    with socket.socket(type=socket.SOCK_DGRAM) as packets:
        packets.settimeout(10)
        packets.sendto(DNSRecord.question(ZONE, kind).pack(), (HOST, port))
        return list(DNSRecord.parse(packets.recv(4096)).rr)


def resolve(port: int, regions: Sequence[str]) -> tuple[str, int]:
    """To which of the name server's regions a client is sent now, and for how many seconds it may keep that."""
    record = _ask(port, "A")[0]
    return regions[record.rdata.data[3]], record.ttl


def serving(port: int) -> set[str]:
    """The regions to which clients may be sent now."""
    told = [record.rdata.data[0].decode() for record in _ask(port, "TXT")]
    return {name for name, _, state in (text.partition("=") for text in told) if state in SERVING}
