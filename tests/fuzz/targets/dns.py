"""DNS queries: the native, cached path must reply as the zone itself does."""

from ipaddress import ip_address
from random import Random

from dnslib import EDNS0, DNSRecord, EDNSOption

from tests.server.common.dns.asking import HOSTS, asking
from tests.server.common.dns.test_dns import COOKIE, NAME, SUBNETS, make_near_zone

ZONE = make_near_zone()
# The server ignores longer datagrams.
QUERY_BYTES_MAX = 512


def seeds():
    for name in (NAME, f"eu.{NAME}", f"a.b.{NAME}".upper(), "other.example"):
        for number, kind in enumerate(("A", "AAAA", "SOA", "NS", "TXT", "ANY")):
            query = DNSRecord.question(name, kind)
            query.header.id = number
            yield bytes(query.pack())
            subnet = SUBNETS[number % len(SUBNETS)]
            query.add_ar(EDNS0(udp_len=1232, opts=[COOKIE, *([EDNSOption(8, subnet)] if subnet else [])]))
            yield bytes(query.pack())


def check(data):
    query, random, client = data[:QUERY_BYTES_MAX], Random(1), ip_address(HOSTS[0])
    with asking(ZONE) as asked:
        # The second reply comes from the cache.
        for _ in range(2):
            assert asked.ask(query) == ZONE.answer(query, client, random)
    ZONE.answer(data, client, random, udp=False)
