"""Listening sockets."""

import socket
from contextlib import ExitStack

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.process.ports import listen
from everwrite.server.common.settings.config import load
from everwrite.server.control.region_health.endpoints import client_address
from tests.server.common.dns.test_datagrams import has_ipv6


@pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")
def test_a_dual_stack_listener_takes_both_families_on_one_port():
    with ExitStack() as opened:
        sockets = listen(opened, "*", 0, "redis_port")
        (port,) = {sock.getsockname()[1] for sock in sockets}
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, port)).close()
    assert {sock.fileno() for sock in sockets} == {-1}


def test_a_dual_stack_listener_needs_a_password_and_is_not_advertised():
    with pytest.raises(ConfigError, match="there is no password"):
        load(flags={"host": "*"})
    config = load(flags={"host": "*", "peer_host": "*", "insecure_bind": True, "peer_address": "db:1"}).config
    assert client_address(config, 7) == "db:7"
