"""JSON documents under the commands that move or rewrite a key."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from tests.support.differential import decode
from tests.support.serving import Peer, Serving, served

LATER = 9_000_000_000_000
RUN = f"[{'0.25,' * 299}1]"
TEXT = b'{"z":3,"a":[0,1.5,{}],"m":[null,%s]}' % RUN.encode()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path) as host:
        yield host


def test_a_document_keeps_its_value_order_and_ttl(host: Serving) -> None:
    with Peer(host.port) as peer:
        for command in (
            'JSON.SET a $ {"z":1,"a":[1.5,{}]}', "JSON.NUMINCRBY a $.z 2", "JSON.ARRINSERT a $.a 0 0",
            f"JSON.SET a $.m [null,{RUN}]", f"PEXPIREAT a {LATER}", 'JSON.SET b $ {"old":1}', "COPY a b REPLACE",
            "SADD c old", "RENAME b c", "JSON.CLEAR a", "MOVE c 1", "SWAPDB 1 2", "SELECT 2",
        ):  # fmt: skip
            assert not peer.ask(*command.split()).startswith(b"-"), command
        assert [decode(peer.ask(*each.split())) for each in ("KEYS *", "JSON.GET c", "PEXPIRETIME c")] == [
            [b"c"],
            TEXT,
            LATER,
        ]
    assert host.store.json(b"a").get() == {}
    assert host.store.verify().ok


def test_a_loaded_document_replaces_a_string(host: Serving) -> None:
    content = [[b"[]", TEXT]]
    with Peer(host.port) as peer:
        peer.ask("JSON.SET", "source", "$", TEXT)
        commands: list[tuple[bytes | str, ...]] = [
            ("RESTORE", "k", "0", decode(peer.ask("DUMP", "source")), "REPLACE"),
            ("EW.LOAD", "k", "REPLACE", msgspec.msgpack.encode(["json", content])),
        ]
        for words in commands:
            peer.ask("SET", "k", "kept")
            assert peer.ask(*words) == b"+OK\r\n"
            assert decode(peer.ask("JSON.GET", "k")) == TEXT
