"""A region whose client ports need TLS and a password."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import redis
import trustme

from tests.cluster.processes import HOST, READY_SECONDS, Node, Region
from tests.support import eventually

PASSWORD = "secret-of-the-test"


class SecuredRegion(Region):
    """`authority` is the file that clients trust; `login` has the options for redis-py."""

    def __init__(self, folder: Path, nodes: int = 3, *options: str, **layout: Any) -> None:
        self.authority, cert, self.password_file = folder / "ca.pem", folder / "cert.pem", folder / "password"
        if not layout.get("beside"):
            authority = trustme.CA()
            authority.cert_pem.write_to_path(self.authority)
            authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(cert)
        self.password_file.write_text(f"{PASSWORD}\n")
        self.login: dict[str, Any] = {"password": PASSWORD, "ssl": True, "ssl_ca_certs": str(self.authority)}
        secure = f"--tls-cert={cert}", f"--tls-key={cert}", f"--password-file={self.password_file}"
        super().__init__(folder, nodes, *secure, *options, **layout)

    def client(self, node: Node) -> redis.Redis:
        return node.client(decode_responses=True, **self.login)

    def wait_leader(self, nodes: list[Node]) -> Node:
        """Wait until `nodes` agree on a leader among them, and each has heard the others' addresses."""

        def agreed() -> Node | None:
            with suppress(redis.ConnectionError):
                infos = [self._info(node) for node in nodes]
                if all(self._count_nodes(info) == len(nodes) for info in infos):
                    return next((node for node in nodes if {info.get("leader") for info in infos} == {node.name}), None)
            return None

        return eventually(agreed, seconds=READY_SECONDS)

    def cluster_address(self, node: Node) -> tuple[str, int]:
        """The address that a node announces to cluster clients."""
        with self.client(node) as client:
            own = next(line for line in client.execute_command("CLUSTER", "NODES").splitlines() if "myself" in line)
        host, _, port = own.split()[1].partition("@")[0].rpartition(":")
        return host, int(port)

    def _count_nodes(self, info: dict[str, Any]) -> int:
        return sum(name.removeprefix("node").isdigit() and info[name]["region"] == self.name for name in info)

    def _info(self, node: Node) -> dict[str, Any]:
        with self.client(node) as client:
            return client.info("replication", "nodes")


@contextmanager
def secured_region(folder: Path, *options: str, **layout: Any) -> Iterator[SecuredRegion]:
    """Three launched nodes, ended with the block."""
    region = SecuredRegion(folder, 3, *options, **layout)
    try:
        for node in region.nodes:
            node.launch()
        yield region
    finally:
        region.end()
