"""What a name server replies to packets without making anything: the same as it would make."""

from __future__ import annotations

import socket
from ipaddress import ip_address
from random import Random
from typing import Any

import pytest
import trio
from dnslib import EDNS0, QTYPE, DNSHeader, DNSLabel, DNSQuestion, DNSRecord, EDNSOption
from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.common.dns.zone import Zone
from everwrite.server.control.traffic.nameserver import NameServer
from tests.server.common.dns.asking import HOSTS, asking
from tests.server.common.dns.test_dns import COOKIE, NAME, SUBNETS, Made, addresses, make_near_zone, make_zone


@pytest.mark.slow
@given(
    kind=st.sampled_from(["A", "AAAA", "TXT", "MX", "ANY", "SOA", "TYPE65"]),
    subnets=st.lists(st.sampled_from(SUBNETS), min_size=1),
    others=st.lists(st.sampled_from([COOKIE, EDNSOption(12, bytes(9)), EDNSOption(8, b"\0\1\x08\0\x0a")]), max_size=3),
    edns=st.sampled_from([{"udp_len": 1232}, {"udp_len": 600, "flags": "do"}, {"version": 1}]),
    cut=st.integers(0, 9),
    more=st.sampled_from([b"", b"\0", b"\0\0\1"]),
)
def test_packets_get_the_replies_that_would_be_made(
    kind: str, subnets: list[bytes | None], others: list[EDNSOption], edns: dict[str, Any], cut: int, more: bytes
) -> None:
    zone, random = make_near_zone(), Random(1)  # the same chance for both
    labels = [(), (b"eu",), (b"US",), (b"x",), (b"y",), (b"xy",), (b"a", b"b"), (b"x\2db",), (b"x\0y",), (b"z" * 63,)]
    spelled = [NAME, NAME.upper(), "db.shop.exampl", "ab.shop.example", f"x{NAME}"]
    names = [[*label, *name.encode().split(b".")] for label in labels for name in spelled]
    with asking(zone) as asked:
        for number, (host, name) in enumerate([(host, name) for host in HOSTS for name in names]):
            query = DNSRecord(DNSHeader(id=number, rd=1), q=DNSQuestion(DNSLabel(name), getattr(QTYPE, kind)))
            subnet = subnets[number % len(subnets)]
            if subnet is not None:
                options = [EDNSOption(8, subnet)] if subnet else []
                query.add_ar(EDNS0(**edns, opts=[*others, *options] if number % 2 else [*options, *others]))
            if number == len(names):
                zone.regions["eu"].state = "unhealthy"
                zone.version += 1
            packed = bytes(query.pack()) + more
            packed = packed[: len(packed) - cut] if number % 3 == 0 else packed
            assert asked.ask(packed, host) == zone.answer(packed, ip_address(host), random), name


@given(st.binary(max_size=60))
def test_garbage_in_packets_gets_an_error_or_nothing(data: bytes) -> None:
    zone = make_near_zone()
    with asking(zone) as asked:
        for query in (data, data[:12] + b"\2db" + data[12:], bytes(12) + data, b"\0\7\1\0\0\1" + bytes(6) + data):
            assert asked.ask(query) == zone.answer(query, ip_address(HOSTS[0]), Random(1))


def test_what_resolvers_ask_is_answered_where_it_lies(monkeypatch: pytest.MonkeyPatch) -> None:
    made = Made(monkeypatch)
    with asking(make_near_zone()) as asked:
        for number in range(300):
            name = "".join(letter.upper() if number >> at & 1 else letter for at, letter in enumerate(NAME))
            query = DNSRecord.question(name if number % 2 else f"x{number % 10}.{name}")
            options = [EDNSOption(10, number.to_bytes(8)), EDNSOption(8, b"\0\1\x18\0\x0a" + number.to_bytes(2))]
            query.add_ar(EDNS0(udp_len=1232, opts=options[: number % 3]))
            reply = asked.ask(bytes(query.pack()))
            assert reply is not None
            assert DNSRecord.parse(reply).q == query.q
        assert asked.left == 0
    # One for the name and one for those that there aren't, each without options, and with a subnet.
    assert made.count == 4


def test_a_reply_to_the_server_gets_none() -> None:
    """Else two servers could be made to talk to each other for ever."""
    with asking(make_near_zone()) as asked:
        query = bytearray(DNSRecord.question(NAME).pack())
        query[2] |= 0x80
        assert [asked.ask(bytes(query)), asked.ask(b""), asked.ask(bytes(query[:5]))] == [None] * 3


def test_a_defect_costs_only_who_meets_it_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = Zone.replies

    def defective(zone: Zone, query: bytes, *arguments: Any, **more: Any) -> Any:
        if b"\2eu" in query:
            raise RuntimeError("a defect")
        return replies(zone, query, *arguments, **more)

    async def run() -> None:
        server = NameServer(make_zone(us="unhealthy", eu="unhealthy"), alone=True)
        port = server.listen("127.0.0.1", 0)
        async with trio.open_nursery() as nursery:
            with trio.socket.socket(type=socket.SOCK_DGRAM) as client, trio.fail_after(20):
                for name in (f"eu.{NAME}", NAME):
                    await client.sendto(DNSRecord.question(name).pack(), ("127.0.0.1", port))
                nursery.start_soon(server.run)
                parsed = [DNSRecord.parse(await client.recv(4096)) for _ in range(2)]
                found = {parse.header.rcode: addresses(parse) for parse in parsed}
                assert found == {2: [], 0: ["192.0.2.3"]}  # SERVFAIL, and what is asked for
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(Zone, "replies", defective)
    trio.run(run)
