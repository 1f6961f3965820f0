"""What PowerDNS's remote backend is told, line by line."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from everwrite.errors import PortInUseError, StorageError
from everwrite.server.common.dns.setup import zone_of
from everwrite.server.common.dns.zone import Zone
from everwrite.server.common.process.ports import listen_unix
from everwrite.server.control.traffic.powerdns import SOCKET_MODE, RemoteBackend, serve_unix

NAME = "db.shop.example"


def make_zone() -> Zone:
    regions = ["us=192.0.2.1,2001:db8::1", "eu=192.0.2.2", "apac=192.0.2.3"]
    near = ["203.0.113.0/24=eu", "2001:db8:1::/48=us", "0.0.0.0/0=apac"]
    return zone_of(f"{NAME}.", regions, near=near, servers=["ns1.shop.example"])


def ask(backend: RemoteBackend, method: str, **parameters: Any) -> Any:
    request = json.dumps({"method": method, "parameters": parameters}).encode()
    return json.loads(backend.answer(request))["result"]


def look_up(backend: RemoteBackend, kind: str, name: str = f"{NAME}.", **remote: str) -> list[tuple[str, int | None]]:
    found = ask(backend, "lookup", qname=name, qtype=kind, **{key.replace("_", "-"): at for key, at in remote.items()})
    return [(each["content"], each.get("scopeMask")) for each in found]


def test_an_answer_is_for_the_network_that_asks() -> None:
    backend = RemoteBackend(make_zone(), Random(1))
    assert look_up(backend, "A", real_remote="203.0.113.0/25", remote="192.0.2.9") == [("192.0.2.2", 24)]
    assert look_up(backend, "A", real_remote="::ffff:203.0.113.7/128", remote="192.0.2.9") == [("192.0.2.2", 120)]
    assert look_up(backend, "A", real_remote="198.51.100.0/24", remote="203.0.113.9") == [("192.0.2.3", 5)]
    # The client doesn't want to be known: its resolver counts, and may keep the answer for all.
    assert look_up(backend, "A", real_remote="0.0.0.0/0", remote="203.0.113.9") == [("192.0.2.2", 0)]
    assert look_up(backend, "AAAA", real_remote="::/0", remote="2001:db8:1::9") == [("2001:db8::1", 0)]
    assert look_up(backend, "AAAA", real_remote="2001:db8:1::/56", remote="::1") == [("2001:db8::1", 48)]
    assert look_up(backend, "A", remote="fe80::1%eth0")[0][1] == 1
    assert look_up(backend, "A", f"EU.{NAME.upper()}.", remote="192.0.2.9") == [("192.0.2.2", 0)]


def test_it_tells_all_of_the_zone() -> None:
    zone = make_zone()
    backend = RemoteBackend(zone, Random(1))
    kinds = {each["qtype"] for each in ask(backend, "lookup", qname=f"{NAME}.", qtype="ANY", remote="192.0.2.9")}
    assert kinds == {"SOA", "NS", "A", "AAAA", "TXT"}
    [info] = ask(backend, "getAllDomains", include_disabled=True)
    assert (info["zone"], info["serial"]) == (f"{NAME}.", zone.serial)
    assert ask(backend, "getDomainInfo", name=f"{NAME}.") == info
    assert ask(backend, "getDomainInfo", name="shop.example.") is False
    assert ask(backend, "list", zonename="shop.example.", domain_id=1) is False
    zone.regions["eu"].state = "unhealthy"
    listed = ask(backend, "list", zonename=f"{NAME}.", domain_id=1)
    assert {each["content"] for each in listed if (each["qname"], each["qtype"]) == (f"{NAME}.", "A")} == {
        "192.0.2.1", "192.0.2.3",
    }  # fmt: skip
    assert [each["content"] for each in listed if (each["qname"], each["qtype"]) == (f"eu.{NAME}.", "A")] == [
        "192.0.2.2"
    ]


def test_records_carry_the_zone_id_and_other_zones_get_none() -> None:
    backend = RemoteBackend(zone_of(NAME, ["us=192.0.2.1"], servers=[f"ns1.{NAME}=192.0.2.53"]))
    own = ask(backend, "getDomainInfo", name=NAME)["id"]
    listed = ask(backend, "list", zonename=NAME, domain_id=own)
    assert {each["domain_id"] for each in listed} == {own}
    assert [each["content"] for each in listed if each["qname"] == f"ns1.{NAME}."] == ["192.0.2.53"]
    for zone_id, count in ((-1, 1), (own, 1), (1, 0)):
        assert len(ask(backend, "lookup", qname=NAME, qtype="A", **{"zone-id": zone_id})) == count
    other = RemoteBackend(zone_of(f"other.{NAME}", ["us=192.0.2.1"]))
    assert ask(other, "getAllDomains")[0]["id"] != own


def test_a_drained_region_is_in_no_answer_for_clients() -> None:
    zone = make_zone()
    zone.regions["apac"].drained = True
    backend = RemoteBackend(zone, Random(1))
    assert {look_up(backend, "A", remote="198.51.100.9")[0][0] for _ in range(50)} == {"192.0.2.1", "192.0.2.2"}
    listed = ask(backend, "list", zonename=f"{NAME}.", domain_id=1)
    assert "192.0.2.3" not in {each["content"] for each in listed if each["qname"] == f"{NAME}."}


@given(st.binary(max_size=40) | st.sampled_from([b'{"method":"lookup"}', b'{"method":["a"]}', b"[" * 5000]))
def test_what_makes_no_sense_is_refused_in_a_line(line: bytes) -> None:
    answer = RemoteBackend(make_zone()).answer(line)
    assert (answer.count(b"\n"), json.loads(answer)["result"]) == (1, False)
    assert ask(RemoteBackend(make_zone()), "startTransaction", trxid=1) is False


def test_it_takes_a_path_that_nobody_uses(tmp_path: Path) -> None:
    path = tmp_path / "s"
    with socket.socket(socket.AF_UNIX) as abandoned:
        abandoned.bind(str(path))
    with listen_unix(path, "--powerdns", SOCKET_MODE) as listener:
        assert path.stat().st_mode & 0o777 == 0o666
        trio.run(talk, path, listener)
    assert not path.exists()
    path.write_text("mine")
    with pytest.raises(StorageError, match="is no socket"), listen_unix(path, "--powerdns"):
        pass
    assert path.read_text() == "mine"


async def talk(path: Path, listener: socket.socket) -> None:
    backend = RemoteBackend(make_zone())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_unix, listener, backend.answer)
        with pytest.raises(PortInUseError), listen_unix(path, "--powerdns"):
            pass
        async with await trio.open_unix_socket(path) as stream:
            line = b'{"method": "initialize", "parameters": {}}\n'
            await stream.send_all(line + line[:9])
            assert await stream.receive_some() == b'{"result":true}\n'
            await stream.send_all(line[9:])
            assert await stream.receive_some() == b'{"result":true}\n'
            await stream.send_all(b" " * 100_000)
            # It may end in two ways, as the rest of the line was read or not.
            with suppress(trio.BrokenResourceError):
                assert await stream.receive_some() == b""
        nursery.cancel_scope.cancel()
