"""The name server: what it answers to whom, and what it does with what is no query."""

from __future__ import annotations

import json
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import ip_address, ip_network
from random import Random
from typing import Any

import pytest
import trio
from dnslib import EDNS0, QTYPE, RCODE, DNSRecord, EDNSOption
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from everwrite.errors import PortInUseError
from everwrite.server.common.dns import cache
from everwrite.server.common.dns.cache import client_address
from everwrite.server.common.dns.setup import ZoneError, default_server_addresses, zone_of
from everwrite.server.common.dns.zone import Region, Zone
from everwrite.server.common.placement.steering import ramp
from everwrite.server.control.traffic.health import Hearing, RegionStates, told_by, view_of
from everwrite.server.control.traffic.nameserver import NameServer
from everwrite.server.tools.cmdline import cli
from tests.server.common.dns.asking import HOSTS, Asking, asking
from tests.support import eventually_async

NAME = "db.shop.example"
CLIENT = ip_address("198.51.100.7")


def make_zone(**states: str) -> Zone:
    regions = {
        "us": Region((ip_address("192.0.2.1"), ip_address("2001:db8::1"))),
        "eu": Region((ip_address("192.0.2.2"),), weight=3.0),
        "apac": Region((ip_address("192.0.2.3"),)),
    }
    for name, state in states.items():
        regions[name].state = state
    near = {ip_network("203.0.113.0/24"): ["apac", "eu"], ip_network("2001:db8:1::/48"): ["us"]}
    return Zone(NAME, regions, near, ("ns1.shop.example",))


def make_near_zone() -> Zone:
    """The second of HOSTS is near to a region, and the others are not."""
    zone = make_zone()
    return Zone(NAME, zone.regions, {**zone.near, ip_network("127.0.0.2/32"): ["apac", "eu"]}, zone.servers)


def ask(zone: Zone, name: str = NAME, kind: str = "A", *, subnet: bytes | None = None, seed: int = 1) -> DNSRecord:
    query = DNSRecord.question(name, kind)
    if subnet is not None:
        query.add_ar(EDNS0(udp_len=4096, opts=[EDNSOption(8, subnet)]))
    reply = zone.answer(bytes(query.pack()), CLIENT, Random(seed))
    assert reply is not None
    parsed = DNSRecord.parse(reply)
    assert parsed.header.id == query.header.id
    return parsed


def addresses(reply: DNSRecord) -> list[str]:
    return [str(record.rdata) for record in reply.rr]


@pytest.mark.slow
def test_clients_go_where_it_is_well_by_weight() -> None:
    counts = Counter(addresses(ask(make_zone(apac="unhealthy"), seed=seed))[0] for seed in range(1000))
    assert counts.keys() == {"192.0.2.1", "192.0.2.2"}
    assert 600 < counts["192.0.2.2"] < 900
    # What is down for all can't be told apart from what is down for whoever tells.
    counts = Counter(
        addresses(ask(make_zone(**dict.fromkeys(("us", "eu", "apac"), "unhealthy")), seed=s))[0] for s in range(99)
    )
    assert len(counts) == 3


def test_a_region_that_is_left_out_serves_when_no_other_does() -> None:
    zone = make_zone(us="unhealthy", eu="unhealthy")
    zone.regions["apac"].weight = 0.0
    assert zone.shares(ip_network("10.0.0.0/8")) == {"apac": 1.0}
    zone.regions["apac"].state = "recovering"
    assert zone.shares(ip_network("10.0.0.0/8")) == {"apac": 1.0}
    zone.regions["apac"].state = "healthy"
    # One that is down isn't the answer for being the only one with addresses of a kind.
    with_ipv6 = [name for name, region in zone.regions.items() if region.has(6)]
    assert {*with_ipv6} <= {"us", "eu"}
    assert addresses(ask(zone, kind="AAAA")) == []


@pytest.mark.slow
def test_clients_go_where_it_is_near() -> None:
    subnet = b"\0\1\x18\0\xcb\0\x71"  # 203.0.113.0/24
    zone = make_zone()
    reply = ask(zone, subnet=subnet)
    assert addresses(reply) == ["192.0.2.3"]
    [option] = reply.ar[0].rdata
    assert (option.code, option.data) == (8, subnet[:3] + b"\x18" + subnet[4:])
    zone.regions["apac"].state = "recovering"
    assert addresses(ask(zone, subnet=subnet)) == ["192.0.2.2"]
    # One that has just come back gets some.
    zone.regions["apac"].state, zone.regions["apac"].back_seconds = "healthy", 15.0
    counts = Counter(addresses(ask(zone, subnet=subnet, seed=seed))[0] for seed in range(1000))
    assert 150 < counts["192.0.2.3"] < 350
    assert addresses(ask(zone, kind="AAAA", subnet=b"\0\2\x30\0\x20\x01\x0d\xb8\0\1")) == ["2001:db8::1"]


def test_each_name_and_type_has_its_answer() -> None:
    zone = make_zone(eu="unhealthy")
    assert addresses(ask(zone, f"EU.{NAME.upper()}")) == ["192.0.2.2"]
    assert addresses(ask(zone, kind="TXT")) == ['"apac=healthy"', '"eu=unhealthy"', '"us=healthy"']
    assert addresses(ask(zone, kind="NS")) == ["ns1.shop.example."]
    assert ask(zone, kind="SOA").rr[0].rdata.times[0] == zone.serial
    for name, kind, code in (
        (f"x.{NAME}", "A", "NXDOMAIN"),
        (f"eu.{NAME}", "AAAA", "NOERROR"),
        (NAME, "MX", "NOERROR"),
    ):
        reply = ask(zone, name, kind)
        assert (RCODE.get(reply.header.rcode), reply.rr, reply.auth[0].rtype) == (code, [], QTYPE.SOA)
    for name in ("other.example", f"x{NAME}", "example"):
        assert ask(zone, name).header.rcode == RCODE.REFUSED


def test_clients_get_an_address_of_their_kind() -> None:
    assert {addresses(ask(make_zone(), kind="AAAA", seed=seed))[0] for seed in range(50)} == {"2001:db8::1"}
    assert {len(addresses(ask(make_zone(), kind="ANY", seed=seed))) for seed in range(50)} == {2}


def test_a_resolver_keeps_an_answer_only_for_whom_it_is() -> None:
    for subnet, scope in ((b"\0\1\x18\0\xc6\x33\x64", 5), (b"\0\1\0\0", 0), (b"\0\0\0\0", 0)):
        reply = ask(make_zone(), subnet=subnet)
        assert (reply.header.rcode, reply.ar[0].rdata[0].data[3]) == (RCODE.NOERROR, scope)
    query = DNSRecord.question(NAME)
    query.add_ar(EDNS0(version=1))
    reply = make_zone().answer(bytes(query.pack()), CLIENT, Random(1))
    assert reply is not None
    assert DNSRecord.parse(reply).ar[0].ttl >> 24 == 1  # BADVERS
    zone = make_zone()
    for region in zone.regions.values():
        region.weight = 0.0
    assert len(addresses(ask(zone, subnet=b"\0\1\x18\0\xcb\0\x71"))) == 1


def test_a_subnet_that_contains_a_narrower_rule_gets_a_longer_scope() -> None:
    zone = zone_of(NAME, ["us=192.0.2.1", "eu=192.0.2.2"], near=["10.0.0.0/8=us", "10.1.2.0/24=eu"])
    for subnet, answer, scope in (
        (b"\x10\0\x0a\1", ["192.0.2.1"], 23),  # 10.1.0.0/16
        (b"\x18\0\x0a\1\2", ["192.0.2.2"], 24),
        (b"\x18\0\x0a\xc8\0", ["192.0.2.1"], 9),
    ):
        reply = ask(zone, subnet=b"\0\1" + subnet)
        assert (addresses(reply), reply.ar[0].rdata[0].data[3]) == (answer, scope)
    negative = ask(zone, kind="AAAA", subnet=b"\0\1\x18\0\x0a\1\2")
    assert (negative.rr, negative.ar[0].rdata[0].data[3]) == ([], 0)


@pytest.mark.parametrize("name", [NAME, f"x.{NAME}", "other.example"])
def test_the_do_bit_is_copied_and_unknown_flags_are_not(name: str) -> None:
    with asking(make_zone()) as asked:
        for flags, copied in ((0x8000, 0x8000), (0, 0), (0x8080, 0x8000)):
            query = DNSRecord.question(name)
            query.add_ar(EDNS0(udp_len=1232))
            query.ar[0].ttl = flags
            assert DNSRecord.parse(asked.ask(bytes(query.pack()))).ar[0].ttl == copied


@pytest.mark.parametrize("udp", [True, False])
@pytest.mark.parametrize("kind", ["AXFR", "IXFR"])
def test_zone_transfers_are_refused(kind: str, udp: bool) -> None:
    query = DNSRecord.question(NAME, kind)
    if kind == "IXFR":
        query.add_auth(*ask(make_zone(), kind="SOA").rr)
    reply = DNSRecord.parse(make_zone().answer(bytes(query.pack()), CLIENT, Random(1), udp=udp))
    assert (reply.header.rcode, reply.rr, reply.auth, reply.q) == (RCODE.REFUSED, [], [], query.q)


def test_name_servers_inside_the_zone_resolve() -> None:
    servers = [f"NS1.{NAME}=192.0.2.53,2001:db8::53", f"a.ns.{NAME}.=198.51.100.53", "ns.other.example"]
    zone = zone_of(NAME, ["us=192.0.2.1"], servers=servers)
    for label, kind, code, expected in (
        ("ns2", "A", RCODE.NXDOMAIN, []),
        ("ns1", "A", RCODE.NOERROR, ["192.0.2.53"]),
        ("ns1", "AAAA", RCODE.NOERROR, ["2001:db8::53"]),
        ("ns1", "TXT", RCODE.NOERROR, []),
        ("a.ns", "A", RCODE.NOERROR, ["198.51.100.53"]),
        ("ns", "A", RCODE.NOERROR, []),
        ("b.ns", "A", RCODE.NXDOMAIN, []),
    ):
        with asking(zone) as asked:
            reply = DNSRecord.parse(asked.ask(bytes(DNSRecord.question(f"{label}.{NAME}", kind).pack())))
        assert (reply.header.rcode, addresses(reply)) == (code, expected), label
    reply = ask(zone, kind="NS")
    assert addresses(reply) == [f"NS1.{NAME}.", f"a.ns.{NAME}.", "ns.other.example."]
    assert [(str(record.rname), str(record.rdata)) for record in reply.ar] == [
        (f"ns1.{NAME}.", "192.0.2.53"), (f"ns1.{NAME}.", "2001:db8::53"), (f"a.ns.{NAME}.", "198.51.100.53"),
    ]  # fmt: skip


def test_glue_that_does_not_fit_is_omitted() -> None:
    servers = [f"ns1.{NAME}=192.0.2.{number}" for number in range(20)]
    reply = ask(zone_of(NAME, ["us=192.0.2.1"], servers=servers), kind="NS")
    assert (reply.header.tc, addresses(reply), reply.ar) == (0, [f"ns1.{NAME}."], [])


@pytest.mark.parametrize(("host", "expected"), [("192.0.2.53", ["192.0.2.53"]), ("::", []), (None, [])])
def test_a_name_server_without_an_address_gets_the_listening_address(
    host: str | None, expected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    zone = zone_of(NAME, ["us=192.0.2.1"], servers=[f"ns1.{NAME}", f"ns2.{NAME}=192.0.2.54", f"us.{NAME}", NAME])
    default_server_addresses(zone, host)
    reply = ask(zone, f"ns1.{NAME}")
    assert (reply.header.rcode, addresses(reply)) == (RCODE.NOERROR, expected)
    assert addresses(ask(zone, f"ns2.{NAME}")) == ["192.0.2.54"]
    [warning] = caplog.messages
    assert f"ns1.{NAME}=ADDRESS" in warning


@pytest.mark.parametrize(
    ("server", "reason"),
    [
        ("ns.other.example=192.0.2.53", "is outside the zone"),
        (f"us.{NAME}=192.0.2.53", "already has the addresses of a region"),
        (f"ns1.{NAME}=here", "'here' does not appear to be an IPv4 or IPv6 address"),
    ],
)
def test_invalid_name_server_addresses_are_refused(server: str, reason: str) -> None:
    with pytest.raises(ZoneError, match=reason):
        zone_of(NAME, ["us=192.0.2.1"], servers=[server])


def test_a_long_answer_goes_over_tcp() -> None:
    zone = make_zone()
    zone.regions["us"].addresses = tuple(ip_address(0xC0000200 + number) for number in range(100))
    query = DNSRecord.question(f"us.{NAME}").pack()
    short, long = (zone.answer(query, CLIENT, Random(1), udp=udp) for udp in (True, False))
    assert short is not None
    assert long is not None
    assert (len(short) <= 512, DNSRecord.parse(short).header.tc, len(DNSRecord.parse(long).rr)) == (True, 1, 100)


@given(st.binary(max_size=60), st.binary(max_size=20))
def test_garbage_gets_an_error_or_nothing(data: bytes, subnet: bytes) -> None:
    zone = make_zone()
    label = bytes.fromhex("000701000001000000000000") + b"\x40" + b"a" * 64 + bytes.fromhex("0000010001")
    assert zone.answer(label, CLIENT, Random(1)) is not None
    reply = zone.answer(data, CLIENT, Random(1))
    assert reply is None or (reply[:2] == data[:2] and reply[2] & 0x80)
    query = DNSRecord.question(NAME)
    query.add_ar(EDNS0(udp_len=1232, opts=[EDNSOption(8, subnet)]))
    reply = zone.answer(bytes(query.pack()), CLIENT, Random(1))
    assert reply is not None
    assert reply[3] & 15 in (RCODE.NOERROR, RCODE.FORMERR)


COOKIE = EDNSOption(10, b"12345678")
# None for no EDNS, nothing for EDNS without a subnet, and some that are wrong, or have bits behind their prefix.
SUBNETS = [
    None, b"", b"\0\1\x18\0\xcb\0\x71", b"\0\1\x18\0\xcb\0\x70", b"\0\1\x18\0\xcb\0\x72", b"\0\1\x17\x09\xcb\0\x71",
    b"\0\1\x18\0\xcb\0", b"\0\2\x30\0\x20\x01\x0d\xb8\0\1", b"\0\2\x30\0\x20\x01\x0d\xb8\0\2", b"\0\1\0\0", b"\0\2\0\0",
]  # fmt: skip


@pytest.mark.parametrize(
    ("host", "address"),
    [
        ("192.0.2.9", "192.0.2.9"),
        ("::ffff:203.0.113.9", "203.0.113.9"),
        ("2001:db8:1::9%eth0", "2001:db8:1::9"),
        (bytes(10) + b"\xff\xff\x7f\0\0\1", "127.0.0.1"),
    ],
)
def test_a_client_is_known_by_its_plain_address(host: str | bytes, address: str) -> None:
    assert client_address(host) == ip_address(address)


class Made:
    """Counts the replies that zones make."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        replies = Zone.replies

        def counted(*arguments: Any, **more: Any) -> Any:
            self.count += 1
            return replies(*arguments, **more)

        monkeypatch.setattr(Zone, "replies", counted)


def test_clients_with_cookies_of_their_own_get_what_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    made = Made(monkeypatch)
    with asking(make_zone()) as asked:
        for number in range(500):
            query = DNSRecord.question(NAME if number % 2 else f"x{number}.{NAME}")
            query.add_ar(EDNS0(udp_len=1232, opts=[EDNSOption(10, number.to_bytes(8))]))
            assert asked.ask(bytes(query.pack()), HOSTS[number % len(HOSTS)]) is not None
        # One for the name, and one for each length of those that there aren't.
        assert made.count == 4
        for number in range(500):
            query = DNSRecord.question(NAME)
            query.add_ar(EDNS0(udp_len=1232, opts=[EDNSOption(8, b"\0\1\x18\0\x0a" + number.to_bytes(2))]))
            assert asked.ask(bytes(query.pack())) is not None
    assert made.count == 5


def test_a_reply_too_many_takes_the_place_of_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "REPLIES_MAX", 8)
    made = Made(monkeypatch)
    queries = [bytes(DNSRecord.question(f"{number}.x.{NAME}").pack()) for number in range(9)]
    with asking(make_zone()) as asked:
        for query in queries + queries[1:]:
            asked.ask(query)
    assert made.count == 9


@contextmanager
def nodes_that_tell(states: dict[str, str]) -> Iterator[tuple[str, int]]:
    """A web server that tells how regions are, as a node does."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            regions = [{"region": name, "state": state, "seconds": 5.0} for name, state in states.items()]
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"region": "us", "regions": regions, "events": []}).encode())

        def log_message(self, *_arguments: Any) -> None:
            """Nothing for the terminal."""

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield "127.0.0.1", server.server_port
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.mark.slow
def test_it_serves_packets_and_connections_by_what_nodes_tell() -> None:
    states = {"us": "healthy", "eu": "unhealthy", "apac": "unhealthy"}

    async def resolve(port: int) -> list[str]:
        with trio.socket.socket(type=socket.SOCK_DGRAM) as packets:
            await packets.sendto(b"no query", ("127.0.0.1", port))
            await packets.sendto(DNSRecord.question(NAME).pack(), ("127.0.0.1", port))
            return addresses(DNSRecord.parse(await packets.recv(4096)))

    async def run(node: tuple[str, int]) -> None:
        server = NameServer(make_zone())
        async with trio.open_nursery() as nursery:
            port = server.listen("127.0.0.1", 0)
            nursery.start_soon(server.run)
            nursery.start_soon(Hearing(server.zone, [told_by(node), told_by(("127.0.0.1", 1))]).run)
            with trio.fail_after(20):
                await eventually_async(lambda: server.zone.regions["apac"].state == "unhealthy")
                assert await resolve(port) == ["192.0.2.1"]
                states.update(us="unhealthy", apac="healthy")
                await eventually_async(lambda: server.zone.regions["us"].state == "unhealthy")
                assert await resolve(port) == ["192.0.2.3"]
                query = DNSRecord.question(NAME).pack()
                async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                    framed = len(query).to_bytes(2) + query
                    await stream.send_all(framed + framed[:5])
                    await stream.send_all(framed[5:])
                    held = b""
                    while len(held) < 2 or len(held) < 2 * (2 + int.from_bytes(held[:2])):
                        held += await stream.receive_some()
                    assert addresses(DNSRecord.parse(held[2 : 2 + int.from_bytes(held[:2])])) == ["192.0.2.3"]
                with pytest.raises(PortInUseError):
                    server.listen("127.0.0.1", port)
            nursery.cancel_scope.cancel()

    with nodes_that_tell(states) as node:
        trio.run(run, node)


async def _goes_by_latency(zone: Zone, asked: Asking) -> None:
    took = {"us": 0.08, "eu": 0.05, "apac": 0.2}
    states = dict.fromkeys(took, ("healthy", 100.0))

    async def source(region: str) -> RegionStates:
        await trio.sleep(took[region])
        return RegionStates(region, dict(states))

    async def sent_to(client: str = HOSTS[0]) -> set[str]:
        await trio.sleep(20)
        replies = (asked.ask(bytes(DNSRecord.question(NAME).pack()), client) for _ in range(20))
        return {addresses(DNSRecord.parse(reply))[0] for reply in replies}

    async with trio.open_nursery() as nursery:
        nursery.start_soon(Hearing(zone, [partial(source, region) for region in took]).run)
        assert await sent_to() == {"192.0.2.2"}
        assert await sent_to(HOSTS[1]) == {"192.0.2.3"}, "what the table says comes first"
        took["eu"] = 0.09
        assert await sent_to() == {"192.0.2.2"}, "not for so little"
        took["eu"] = 0.15
        assert await sent_to() == {"192.0.2.1"}
        states["us"] = "unhealthy", 1.0
        assert await sent_to() == {"192.0.2.2"}
        nursery.cancel_scope.cancel()


@pytest.mark.slow
def test_clients_of_no_known_place_go_to_the_region_that_answers_soonest() -> None:
    zone = make_near_zone()
    zone.by_latency = True
    with asking(zone) as asked:
        trio.run(_goes_by_latency, zone, asked, clock=MockClock(autojump_threshold=0))


def test_a_region_has_one_vote_however_many_nodes_it_has() -> None:
    def told(region: str, nodes: int, **states: str) -> list[RegionStates]:
        return [RegionStates(region, {name: (state, 5.0) for name, state in states.items()})] * nodes

    def states(*views: list[RegionStates]) -> dict[str, str]:
        zone = make_zone()
        hearing = Hearing(zone, [])
        for number, view in enumerate(view for group in views for view in group):
            hearing.heard(0.0, number, view)
        hearing.note(0.5)
        return {name: region.state for name, region in zone.regions.items()}

    # Cut off, it takes itself for well.
    cut = told("apac", 3, us="healthy", eu="healthy", apac="healthy")
    others = [told(name, 1, us="healthy", eu="healthy", apac="unhealthy") for name in ("us", "eu")]
    assert states(cut, *others) == {"us": "healthy", "eu": "healthy", "apac": "unhealthy"}
    # Whether it serves counts first, and then how well.
    found = ("healthy", "healthy", "degraded", "unhealthy", "unhealthy")
    assert states(*(told(str(number), 1, eu=state) for number, state in enumerate(found)))["eu"] == "healthy"
    # Where it is one against one, it counts what the region itself says, if it does.
    us = told("us", 1, us="healthy", eu="unhealthy")
    assert states(us, told("eu", 2, us="unhealthy", eu="degraded"))["eu"] == "degraded"
    assert states(us, told("apac", 1, us="healthy", eu="healthy"))["eu"] == "unhealthy"


def test_a_drained_region_gets_clients_only_when_no_other_serves() -> None:
    """It may be stopped at any time. Its own nodes know of a drain first, and of its end."""
    zone = make_zone()
    hearing, near = Hearing(zone, []), ip_network("203.0.113.0/24")

    def shares(now: float, **drained_by: str) -> dict[str, float]:
        """Where clients near to `apac` go, when the nodes of these regions call those drained."""
        for number, region in enumerate(("us", "eu", "apac")):
            regions = [
                {"region": name, "state": "healthy", "seconds": 90.0, "drained_to": "us" if name in drained else None}
                for name in zone.regions
                for drained in [drained_by.get(region, "").split()]
            ]
            hearing.heard(now, number, view_of({"region": region, "regions": regions}))
        hearing.note(now)
        return zone.shares(near)

    assert shares(0.0) == {"apac": 1.0}
    serial, version = zone.serial, zone.version
    assert shares(0.5, apac="apac") == {"eu": 1.0}
    assert (zone.serial > serial, zone.version > version) == (True, True)
    assert shares(1.0, us="apac", eu="apac") == {"apac": 1.0}
    assert shares(1.5, apac="apac", eu="eu") == {"us": 1.0}
    assert shares(2.0, apac="apac", eu="eu", us="us") == {"apac": 1.0}
    # What a region that isn't asked doesn't tell others have heard.
    del hearing._told[2]
    hearing.heard(9.0, 1, RegionStates("eu", dict.fromkeys(zone.regions, ("healthy", 90.0)), frozenset({"apac"})))
    hearing.note(9.0)
    assert zone.shares(near) == {"eu": 1.0}


def test_a_region_that_comes_back_changes_the_answers_now_and_then() -> None:
    """Not each time that somebody tells how it is: all replies are made anew then."""
    zone = make_zone(eu="recovering")
    hearing, region = Hearing(zone, []), zone.regions["eu"]
    for quarter in range(4 * 70):
        hearing.heard(quarter / 4, quarter % 5, RegionStates("us", {"eu": ("healthy", quarter / 4)}))
        hearing.note(quarter / 4)
        assert abs(region.ramp - ramp(quarter / 4)) < 0.05
    assert region.ramp == 1.0
    assert zone.version < 25


def test_a_turn_of_the_loop_is_for_all_that_has_come_unless_that_takes_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where turns are long, as on a busy node, resolvers would get no answers in time by a few in each."""
    queries = 200

    def turns(seconds_each: float) -> int:
        """In how many of them answers are given, if each takes so long."""
        turn, clock, answered = 0, MockClock(), list[int]()

        class Turns(trio.abc.Instrument):
            def before_io_wait(self, _timeout: float) -> None:
                nonlocal turn
                turn += 1

        def answer(*_arguments: Any, **_more: Any) -> None:
            clock.jump(seconds_each)
            answered.append(turn)

        async def run() -> None:
            server = NameServer(make_zone())
            port = server.listen("127.0.0.1", 0)
            with socket.socket(type=socket.SOCK_DGRAM) as packets:
                for _ in range(queries):
                    packets.sendto(b"query", ("127.0.0.1", port))
            async with trio.open_nursery() as nursery:
                trio.lowlevel.add_instrument(Turns())
                nursery.start_soon(server.run)
                while len(answered) < queries:
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()

        monkeypatch.setattr(Zone, "answer", answer)
        trio.run(run, clock=clock)
        return len({*answered})

    assert turns(0.0) == 1
    assert turns(0.01) > 10


@pytest.mark.parametrize(
    "wrong",
    [
        ["--region=us"], ["--region=us=nowhere"], ["--region=us=192.0.2.1", "--near=192.0.2.1/24=us"],
        ["--region=us=192.0.2.1", "--near=192.0.2.0/24=eu"], ["--region=us=192.0.2.1", "--weight=us=-1"],
        ["--region=us=192.0.2.1", "--node=here"], ["--region=us=192.0.2.1", "--name-server=a..b"],
    ],
)  # fmt: skip
def test_wrong_options_are_named(wrong: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["everwrite", "dns", f"--zone={NAME}", *wrong])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    assert caught.value.code == 2
