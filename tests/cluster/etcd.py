"""A real etcd of one member, on free ports in a temporary folder."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Self

from tests.cluster.processes import HOST, http_get, program
from tests.support import eventually, free_port


class Etcd:
    """Keeps what it has in `folder` when it is stopped and started. `tls`: a certificate and its key, for clients.

    `options` are further command-line flags.
    """

    def __init__(self, folder: Path, tls: tuple[Path, Path] | None = None, *options: str) -> None:
        self._command = program("etcd", "etcd-server")
        self._folder = folder
        self._port, self._peer_port = free_port(), free_port()
        scheme = "http" if tls is None else "https"
        self.endpoint = f"{scheme}://{HOST}:{self._port}"
        self._options = [*options] if tls is None else [f"--cert-file={tls[0]}", f"--key-file={tls[1]}", *options]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> Self:
        """Start it, and wait until it answers."""
        peers = f"http://{HOST}:{self._peer_port}"
        metrics = free_port()
        with (self._folder / "etcd.log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    self._command, f"--data-dir={self._folder / 'etcd'}", "--unsafe-no-fsync", *self._options,
                    f"--listen-client-urls={self.endpoint}", f"--advertise-client-urls={self.endpoint}",
                    f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}",
                    f"--initial-cluster=default={peers}", f"--listen-metrics-urls=http://{HOST}:{metrics}",
                ],
                stdout=log, stderr=log,
            )  # fmt: skip
        eventually(lambda: b'"true"' in http_get(metrics, "/health")[1], what="etcd is healthy")
        return self

    def stop(self) -> None:
        """End it."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
