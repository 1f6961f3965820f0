"""Certificates as operators make them with the `openssl` command."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.cluster.processes import HOST, program


def plain_certificates(folder: Path) -> tuple[Path, Path, Path]:
    """Write an authority without a key usage extension, a server certificate and its key; return their paths."""
    request = [program("openssl", "openssl"), "req", "-x509", "-nodes", "-newkey", "ec"]
    request += ["-pkeyopt", "ec_paramgen_curve:P-256"]
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", f"subjectAltName=IP:{HOST}"]
    for name, options in (("ca", []), ("server", signed)):
        files = ["-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem"]
        subprocess.run([*request, *files, *options], cwd=folder, check=True, capture_output=True)
    return folder / "ca.pem", folder / "server.pem", folder / "server.key"
