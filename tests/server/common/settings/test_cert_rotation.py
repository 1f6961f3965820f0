"""Certificates that are replaced while a node runs."""

from __future__ import annotations

import datetime
import logging
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from everwrite.server.common.settings.cert_rotation import LOOK_SECONDS, WARN_DAYS, Rotation
from everwrite.server.common.settings.certs import init_authority, make_node
from everwrite.server.common.settings.node_config import Certs, NodeConfig
from tests.server.common.settings.test_certs import connect

Contexts = tuple[ssl.SSLContext, ssl.SSLContext]


@pytest.fixture
def certs(tmp_path: Path) -> Certs:
    init_authority(tmp_path)
    return make_node(tmp_path, region="eu", node="eu-0")


def renew(certs: Certs) -> None:
    make_node(certs.ca.parent, region="eu", node="eu-0", force=True)


def run(certs: Certs | None, steps: list[Callable[[], object]]) -> tuple[list[Contexts], Rotation]:
    """Let a rotation look after each step; what it has given to use."""
    used: list[Contexts] = []
    config = NodeConfig(region="eu", node="eu-0", certs=certs)
    rotation = Rotation(config, lambda server, client: used.append((server, client)))

    async def main() -> None:
        for step in steps:
            step()
            await rotation.look()

    trio.run(main)
    return used, rotation


def test_new_certificates_are_used_once(certs: Certs) -> None:
    used, rotation = run(certs, [lambda: None, lambda: renew(certs), lambda: None])
    assert len(used) == 1
    connect(used[0][1], used[0][0])
    assert rotation.statistics()["certificate_rotations"] == 1


def test_bad_ones_are_left_alone_and_told_once(certs: Certs, caplog: pytest.LogCaptureFixture) -> None:
    steps: list[Callable[[], object]] = [lambda: certs.cert.write_bytes(b"none"), *[lambda: None] * 4]
    used, _ = run(certs, steps)
    assert not used
    refused = [record for record in caplog.records if "certificates_refused" in record.message]
    assert len(refused) == 1
    assert str(certs.cert) in refused[0].message


def test_files_that_belong_together_only_a_moment_later_are_no_error(
    certs: Certs, caplog: pytest.LogCaptureFixture
) -> None:
    old_cert, old_key = certs.cert.read_bytes(), certs.key.read_bytes()
    renew(certs)
    new_cert, new_key = certs.cert.read_bytes(), certs.key.read_bytes()
    certs.cert.write_bytes(old_cert)
    certs.key.write_bytes(old_key)
    used, _ = run(certs, [lambda: certs.cert.write_bytes(new_cert), lambda: certs.key.write_bytes(new_key)])
    assert len(used) == 1
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


def test_an_authority_is_replaced_while_both_are_trusted(certs: Certs, tmp_path: Path) -> None:
    old = certs.ca.read_bytes()
    init_authority(tmp_path / "next")
    following = make_node(tmp_path / "next", region="eu", node="eu-0")
    new = following.ca.read_bytes()

    def replace() -> None:
        certs.cert.write_bytes(following.cert.read_bytes())
        certs.key.write_bytes(following.key.read_bytes())

    steps = [lambda: certs.ca.write_bytes(old + new), replace, lambda: certs.ca.write_bytes(new)]
    (both, _), (of_new, client), (_, alone) = run(certs, steps)[0]
    connect(client, both)  # a node that has its new certificate, and one that hasn't yet
    connect(alone, of_new)


def test_who_has_none_needs_none() -> None:
    used, rotation = run(None, [lambda: None])
    assert not used
    assert rotation.statistics() == {}


def test_the_end_is_announced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    init_authority(tmp_path)
    certs = make_node(tmp_path, region="eu", node="eu-0", days=WARN_DAYS - 1)
    rotation = Rotation(NodeConfig(region="eu", node="eu-0", certs=certs), lambda server, client: None)

    async def main() -> None:
        with trio.move_on_after(5 * LOOK_SECONDS):
            await rotation.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len([record for record in caplog.records if "certificates_expire" in record.message]) == 1
    left = rotation.statistics()["certificate_expires"] - datetime.datetime.now(datetime.UTC).timestamp()
    assert (WARN_DAYS - 2) * 86_400 < left < WARN_DAYS * 86_400
