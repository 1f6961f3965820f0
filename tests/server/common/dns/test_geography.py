"""Clients are sent to the nearest region by what a file in MaxMind's format says, and by the one that replaces it."""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import IPv4Network, ip_address, ip_network
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from dnslib import EDNS0, DNSRecord, EDNSOption
from hypothesis import given
from hypothesis import strategies as st
from mmdb_writer import MMDBWriter
from netaddr import IPSet

from everwrite.errors import ConfigError
from everwrite.server.common.dns.cache import client_address
from everwrite.server.common.dns.geography import place_of
from everwrite.server.common.dns.setup import ZoneError, zone_of
from everwrite.server.common.dns.zone import Zone
from everwrite.server.common.settings.node_config import Dns, NodeConfig
from everwrite.server.control.traffic import geoip
from everwrite.server.control.traffic.geoip import GeoFile
from everwrite.server.control.traffic.powerdns import RemoteBackend
from everwrite.server.runtime.node import Node, run_node
from tests.server.common.dns.asking import asking
from tests.support import eventually_async

NAME = "db.shop.example"
REGIONS = ["us=192.0.2.1,2001:db8::1", "eu=192.0.2.2,2001:db8::2", "apac=192.0.2.3,2001:db8::3"]
PLACES = ["us=39,-77.5", "eu=53.3,-6.3", "apac=1.35,103.8"]


def record(country: str, continent: str, *place: float) -> dict[str, Any]:
    """What a file of cities says, or, without a place, one of countries."""
    where = {"country": {"iso_code": country}, "continent": {"code": continent}}
    return where | ({"location": {"latitude": place[0], "longitude": place[1]}} if place else {})


RECORDS = {
    "81.0.0.0/16": record("GB", "EU", 51.5, -0.1),
    "133.0.0.0/8": record("JP", "AS", 35.7, 139.7),
    "200.1.0.0/20": record("BR", "SA"),
    "200.1.16.0/20": record("", ""),
    "2a00:1::/32": record("DE", "EU", 52.5, 13.4),
}


def write(path: Path, records: Mapping[str, Any] = RECORDS, kind: str = "Test-City") -> Path:
    """A file that says this, put in the place of the one that is there."""
    writer = MMDBWriter(ip_version=6, ipv4_compatible=True, database_type=kind)
    for network, found in records.items():
        writer.insert_network(IPSet([network]), found)
    writer.to_db_file(f"{path}.new")
    return path.with_name(f"{path.name}.new").replace(path)


def make_zone(path: Path, *near: str) -> Zone:
    zone = zone_of(NAME, REGIONS, near=near, places=PLACES, geoip=path)
    GeoFile(zone, path)
    return zone


def subnet_of(text: str) -> bytes:
    """The EDNS option of a client's subnet."""
    network = ip_network(text)
    family, bits = (1 if network.version == 4 else 2), network.prefixlen
    return bytes([0, family, bits, 0]) + network.network_address.packed[: (bits + 7) // 8]


def query(subnet: str, kind: str = "A") -> bytes:
    asked = DNSRecord.question(NAME, kind)
    asked.add_ar(EDNS0(udp_len=1232, opts=[EDNSOption(8, subnet_of(subnet))]))
    return bytes(asked.pack())


def told(reply: bytes | None) -> tuple[str, int]:
    """The address, and for how many bits of the subnet it holds."""
    assert reply is not None
    parsed = DNSRecord.parse(reply)
    return str(parsed.rr[0].rdata), parsed.ar[0].rdata[0].data[3]


@pytest.mark.parametrize(
    ("subnet", "answer", "scope"),
    [
        ("81.0.7.0/24", "192.0.2.2", 16),
        ("133.5.0.0/16", "192.0.2.3", 8),
        ("200.1.2.0/24", "192.0.2.1", 20),
        ("81.0.0.0/12", "192.0.2.2", 16),
    ],
)
def test_the_nearest_region_is_for_the_network_that_the_file_names(
    subnet: str, answer: str, scope: int, tmp_path: Path
) -> None:
    zone = make_zone(write(tmp_path / "cities.mmdb"))
    client = "192.0.2.9"
    assert told(zone.answer(query(subnet), ip_address(client), Random(1))) == (answer, scope)
    with asking(zone) as asked:
        assert told(asked.ask(query(subnet))) == (answer, scope)
    parameters = {"qname": f"{NAME}.", "qtype": "A", "remote": client, "real-remote": subnet}
    line = json.dumps({"method": "lookup", "parameters": parameters}).encode()
    [found] = json.loads(RemoteBackend(zone, Random(1)).answer(line))["result"]
    assert (found["content"], found["scopeMask"]) == (answer, scope)


def test_who_asks_without_a_subnet_counts_himself(tmp_path: Path) -> None:
    zone = make_zone(write(tmp_path / "cities.mmdb"))
    for client, version, answer in (
        ("81.0.1.1", "A", "192.0.2.2"), ("::ffff:133.1.1.1", "A", "192.0.2.3"), ("2a00:1::1", "AAAA", "2001:db8::2"),
    ):  # fmt: skip
        reply = zone.answer(bytes(DNSRecord.question(NAME, version).pack()), client_address(client), Random(1))
        assert reply is not None
        assert str(DNSRecord.parse(reply).rr[0].rdata) == answer


def test_where_the_file_says_nothing_weights_count(tmp_path: Path) -> None:
    zone = make_zone(write(tmp_path / "cities.mmdb"))
    for network in ("200.1.16.0/24", "9.9.9.0/24", "2001:db8::/48"):
        assert zone.nearest(ip_network(network)) == ()
        assert len(zone.shares(ip_network(network))) == 3


def test_what_operators_say_comes_first(tmp_path: Path) -> None:
    near = ["81.0.128.0/24=apac", "country:GB=us", "continent:SA=eu,apac"]
    zone = make_zone(write(tmp_path / "cities.mmdb"), *near)
    assert zone.nearest(ip_network("81.0.128.0/25")) == ["apac"]
    assert zone.nearest(ip_network("81.0.1.0/24")) == ("us", "eu", "apac")
    assert zone.nearest(ip_network("200.1.0.0/24")) == ("eu", "apac", "us")
    # The half of the network that has no other answer in it.
    assert zone.scope(ip_network("81.0.1.0/24")) == 17
    zone.regions["us"].state = "unhealthy"
    assert zone.shares(ip_network("81.0.1.0/24")) == {"eu": 1.0}


@pytest.fixture(scope="module")
def zone(tmp_path_factory: pytest.TempPathFactory) -> Zone:
    near = ["81.0.128.0/24=apac", "81.0.128.64/26=us", "133.0.0.0/9=eu", "9.0.0.0/30=us"]
    return make_zone(write(tmp_path_factory.mktemp("places") / "cities.mmdb"), *near)


addresses = st.builds(
    lambda base, low: int(ip_address(base)) ^ low,
    st.sampled_from(["81.0.128.64", "133.127.0.0", "200.1.15.0", "9.0.0.0"]),
    st.integers(0, 31).flatmap(lambda bits: st.integers(0, 2**bits)),
)


@pytest.mark.slow
@given(addresses, st.integers(1, 32), addresses, st.booleans())
def test_scopes_do_not_overlap(zone: Zone, address: int, length: int, other: int, located: bool) -> None:
    zone = zone if located else replace(zone, places=None)
    asked = IPv4Network((address, length), strict=False)
    block = IPv4Network((asked.network_address, zone.scope(asked)), strict=False)
    neighbour = IPv4Network(int(block.network_address) | other & int(block.hostmask))
    assert (list(zone.nearest(neighbour)), zone.scope(neighbour)) == (list(zone.nearest(asked)), block.prefixlen)


@pytest.mark.slow
@given(st.lists(st.tuples(addresses, st.integers(1, 32)), max_size=40))
def test_replies_that_are_kept_hold_for_each_subnet(zone: Zone, asked: list[tuple[int, int]]) -> None:
    random = Random(1)
    with asking(zone) as server:
        for subnet in asked:
            packet = query(str(IPv4Network(subnet, strict=False)))
            assert server.ask(packet) == zone.answer(packet, ip_address("127.0.0.1"), random)


def test_a_file_that_takes_the_place_of_another_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(geoip, "LOOK_SECONDS", 0.01)
    path = write(tmp_path / "cities.mmdb")
    zone = zone_of(NAME, REGIONS, places=PLACES, geoip=path)

    def answers() -> list[str]:
        return [told(asked.ask(query(f"81.0.{n}.0/24")))[0] for n in (1, 2)]

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(GeoFile(zone, path).run)
            assert answers() == ["192.0.2.2", "192.0.2.2"]
            (tmp_path / "broken").write_bytes(path.read_bytes()[:-100])
            (tmp_path / "broken").replace(path)
            await eventually_async(lambda: "the previous GeoIP database stays in use" in caplog.text)
            assert answers() == ["192.0.2.2", "192.0.2.2"]
            path.unlink()
            write(path, {"81.0.1.0/24": record("JP", "AS", 35.7, 139.7), "81.0.2.0/24": record("US", "NA", 40.7, -74)})
            await eventually_async(lambda: answers() == ["192.0.2.3", "192.0.2.1"])
            nursery.cancel_scope.cancel()

    with asking(zone) as asked:
        trio.run(run)


def test_a_file_that_says_no_places_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with pytest.raises(ConfigError, match="file: can't be read: No such file"):
        make_zone(path)
    path.write_text("places")
    with pytest.raises(ConfigError, match="is no database in MaxMind's format"):
        make_zone(path)
    write(path, {"81.0.0.0/16": {"autonomous_system_number": 1}}, "Test-ASN")
    with pytest.raises(ConfigError, match="is of the type Test-ASN, which has no locations"):
        make_zone(path)


@pytest.mark.parametrize(
    ("options", "part", "text"),
    [
        ({"places": ["us=39,-77"], "geoip": Path("x")}, "places", "that of apac, eu is missing"),
        ({"places": ["us=39"], "geoip": Path("x")}, "places", "'39' is no place"),
        ({"places": ["us=91,0"], "geoip": Path("x")}, "places", "'91,0' is no place"),
        ({"places": PLACES}, "places", "need a GeoIP database"),
        ({"near": ["country:DE=eu"]}, "near", "need a GeoIP database"),
        ({"near": ["country:Germany=eu"]}, "near", "nor is it like country:DE"),
        ({"geoip": Path("x")}, "geoip", "needs the coordinates of the regions"),
    ],
)
def test_what_is_missing_is_named(options: dict[str, Any], part: str, text: str) -> None:
    with pytest.raises(ZoneError, match=text) as caught:
        zone_of(NAME, REGIONS, **options)
    assert caught.value.part == part


@given(st.floats() | st.sampled_from(["", "x", "90", "1,"]), st.floats())
def test_a_place_is_on_the_globe_or_refused(north: float | str, east: float) -> None:
    try:
        place = place_of(f"{north},{east}")
    except ValueError as error:
        assert "is no place" in str(error)
    else:
        assert abs(place[0]) <= 90
        assert abs(place[1]) <= 180


@pytest.mark.slow
@pytest.mark.parametrize("before", [None, b"places"])
def test_a_node_begins_without_a_good_file_and_takes_the_next(
    before: bytes | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(geoip, "LOOK_SECONDS", 0.01)
    path = tmp_path / "cities.mmdb"
    if before is not None:
        path.write_bytes(before)

    async def run() -> None:
        names = Dns(NAME, ("local=192.0.2.1",), geoip=path, places=("local=1,2",), port=0)
        async with trio.open_nursery() as nursery:
            config = NodeConfig(data=tmp_path / "data", redis_port=0, http_port=0, dns=names)
            node: Node = await nursery.start(run_node, config)
            assert f"GeoIP is off until the file is valid: {path}" in caplog.text
            with trio.socket.socket(type=socket.SOCK_DGRAM) as packets, trio.fail_after(30):

                async def scope() -> int:
                    await packets.sendto(query("81.0.7.0/24"), ("127.0.0.1", node.ports["dns"]))
                    return told(await packets.recv(4096))[1]

                assert await scope() == 0
                write(path)
                while await scope() != 16:  # noqa: ASYNC110
                    await trio.sleep(0.02)
            node.drain()

    trio.run(run)


def test_a_node_goes_by_it_too(tmp_path: Path) -> None:
    async def run() -> None:
        path = write(tmp_path / "cities.mmdb")
        names = Dns(NAME, ("local=192.0.2.1",), geoip=path, places=("local=1,2",), port=0)
        async with trio.open_nursery() as nursery:
            config = NodeConfig(data=tmp_path / "data", redis_port=0, http_port=0, dns=names)
            node: Node = await nursery.start(run_node, config)
            with trio.socket.socket(type=socket.SOCK_DGRAM) as packets, trio.fail_after(30):
                await packets.sendto(query("81.0.7.0/24"), ("127.0.0.1", node.ports["dns"]))
                assert told(await packets.recv(4096)) == ("192.0.2.1", 16)
            node.drain()

    trio.run(run)
