"""Messages between a name server and those who ask it, as far as a server for one zone needs them.

RFC 1035; RFC 6891 for EDNS, RFC 7871 for the subnets that resolvers name. dnslib is not used: it takes four
times as long as a whole miss of the reply cache, and any client can cause misses.
"""

import ipaddress
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

__all__ = [
    "BADVERS",
    "FORMERR",
    "KINDS",
    "NOTIMP",
    "NXDOMAIN",
    "QUESTION_AT",
    "REFUSED",
    "SERVFAIL",
    "UDP_BYTES_MAX",
    "Data",
    "Query",
    "encode",
    "network_of",
    "refusal",
    "wire_name",
]

# What fits into a packet nearly everywhere; more goes over TCP.
UDP_BYTES_MAX: Final = 1232
UDP_BYTES_MIN: Final = 512

FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED, BADVERS = 1, 2, 3, 4, 5, 16
# Types of records by their numbers; the last three occur only in questions.
KINDS: Final = {1: "A", 2: "NS", 6: "SOA", 16: "TXT", 28: "AAAA", 251: "IXFR", 252: "AXFR", 255: "ANY"}
_NUMBERS: Final = {kind: number for number, kind in KINDS.items()}
_OPT: Final = 41
_SUBNET: Final = 8  # the number of its EDNS option
_DNSSEC_OK: Final = 0x8000  # the DO bit, which a reply copies from its query (RFC 3225)
_IN: Final = 1
QUESTION_AT: Final = 12  # behind the header
_NAME_BYTES_MAX: Final = 255
_LABEL_BYTES_MAX: Final = 63
_HEADER: Final = struct.Struct(">HHHHHH")
_PAIR: Final = struct.Struct(">HH")
_RECORD: Final = struct.Struct(">HHIH")  # after its name: type, class, seconds to live, and size

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class Data(NamedTuple):
    """What a record says: as files of zones have it, and as packets do."""

    text: str
    wire: bytes

    @classmethod
    def address(cls, address: Address) -> Data:
        """Of an A or AAAA record."""
        return cls(str(address), address.packed)

    @classmethod
    def name(cls, name: str) -> Data:
        """Of an NS record."""
        return cls(f"{name.rstrip('.')}.", wire_name(name))

    @classmethod
    def words(cls, text: str) -> Data:
        """Of a TXT record: at most 255 characters without quotes and the like."""
        return cls(f'"{text}"', bytes([len(text)]) + text.encode("ascii"))

    @classmethod
    def authority(cls, server: str, mail: str, numbers: Sequence[int]) -> Data:
        """Of an SOA record: the first server, an address for mail, and five numbers that begin with the serial."""
        names = Data.name(server), Data.name(mail)
        text = " ".join([each.text for each in names] + [str(number) for number in numbers])
        return cls(text, names[0].wire + names[1].wire + struct.pack(">5I", *numbers))


class Query:
    """A question to a name server. Raises ValueError for what can't be taken apart.

    `name`: in lower case, as packets have it. `kind`: KINDS has it, or the server doesn't. `udp_bytes`: how long a
    reply by UDP may be. `version` and `subnet`: of EDNS, None where there is none; the subnet as its option has it.
    """

    __slots__ = (
        "asked", "dnssec_ok", "id", "kind", "name", "recursion", "subnet", "subnet_data", "udp_bytes", "version",
    )  # fmt: skip

    def __init__(self, packet: bytes) -> None:
        try:
            self.id, flags, questions, *others = _HEADER.unpack_from(packet)
            if questions != 1:
                raise ValueError("not one question")
            at = _after_name(packet, QUESTION_AT, pointers=False)
            self.recursion = flags & 0x0100
            self.name = packet[QUESTION_AT:at].lower()
            kind, family = _PAIR.unpack_from(packet, at)
            self.kind = KINDS.get(kind, "") if family == _IN else None
            self.asked = packet[QUESTION_AT : at + 4]
            self.udp_bytes = UDP_BYTES_MIN
            self.version: int | None = None
            self.dnssec_ok = 0
            self.subnet_data: bytes | None = None
            self.subnet: Network | None = None
            if any(others):
                self._read_records(packet, at + 4, sum(others))
        except (IndexError, struct.error) as error:
            raise ValueError("it ends too early") from error

    def _read_records(self, packet: bytes, at: int, count: int) -> None:
        """Find EDNS among what comes after the question."""
        for _ in range(count):
            at = _after_name(packet, at)
            kind, size, more, length = _RECORD.unpack_from(packet, at)
            at += _RECORD.size + length
            if at > len(packet):
                raise ValueError("a record ends too late")
            if kind == _OPT and self.version is None:
                self.version = more >> 16 & 0xFF
                self.dnssec_ok = more & _DNSSEC_OK
                self.udp_bytes = min(UDP_BYTES_MAX, max(UDP_BYTES_MIN, size))
                self.subnet_data = _subnet_in(packet[at - length : at])
                self.subnet = None if self.subnet_data is None else network_of(self.subnet_data)


def encode(
    query: Query,
    answers: Sequence[tuple[str, Data]] = (),
    *,
    ttl: int = 0,
    code: int = 0,
    authority: tuple[int, int, Data] | None = None,
    glue: Sequence[tuple[bytes, str, Data]] = (),
    scope: int = 0,
    udp: bool = True,
) -> bytes:
    """The reply to a query, with answers as pairs of type and data.

    `authority`: at which byte of the name that was asked for that of the zone begins, and the seconds to live and data
    of its SOA record. `glue`: additional records (name in wire format, type, data), omitted if they don't fit.
    `scope`: for how many bits of the subnet the answer is right. By UDP one that is too long says so, and is empty.
    """
    # The answers' name is the question's; 0xC000 says at which byte of the message a name is.
    named = (0xC000 | QUESTION_AT).to_bytes(2)
    body = b"".join(
        named + _RECORD.pack(_NUMBERS[kind], _IN, ttl, len(data.wire)) + data.wire for kind, data in answers
    )
    if authority is not None:
        at, seconds, data = authority
        named = (0xC000 | QUESTION_AT + at).to_bytes(2)
        body += named + _RECORD.pack(_NUMBERS["SOA"], _IN, seconds, len(data.wire)) + data.wire
    edns = b""
    if query.version is not None:
        if query.subnet_data is not None:
            subnet = query.subnet_data[:3] + bytes([scope]) + query.subnet_data[4:]
            edns = _PAIR.pack(_SUBNET, len(subnet)) + subnet
        edns = b"\0" + _RECORD.pack(_OPT, UDP_BYTES_MAX, code >> 4 << 24 | query.dnssec_ok, len(edns)) + edns
    flags = 0x8000 | query.recursion | code & 15 | (0 if code == REFUSED else 0x0400)
    counts = len(answers), int(authority is not None)
    additional = [
        name + _RECORD.pack(_NUMBERS[kind], _IN, ttl, len(data.wire)) + data.wire for name, kind, data in glue
    ]
    room = query.udp_bytes - QUESTION_AT - len(query.asked) - len(body) - len(edns)
    if udp and sum(map(len, additional)) > room:
        additional = []
    if udp and room < 0:
        flags, counts, body = flags | 0x0200, (0, 0), b""
    header = _HEADER.pack(query.id, flags, 1, *counts, len(additional) + bool(edns))
    return header + query.asked + body + b"".join(additional) + edns


def network_of(option: bytes) -> Network | None:
    """The subnet that an option names; None if it tells none."""
    if len(option) < 4:
        raise ValueError("a subnet ends too early")
    family, prefix = int.from_bytes(option[:2]), option[2]
    size = {0: 0, 1: 4, 2: 16}.get(family)
    if size is None or prefix > 8 * size or len(option) - 4 != (prefix + 7) // 8:
        raise ValueError("there is no such subnet")
    if not prefix:
        return None
    return ipaddress.ip_network((option[4:].ljust(size, b"\0"), prefix), strict=False)


def refusal(query: bytes, code: int) -> bytes:
    """A reply without anything but a code, for what can't be taken apart."""
    opcode, wanted = query[2] & 0x78, query[2] & 0x01
    return query[:2] + bytes([0x80 | opcode | wanted, code]) + bytes(8)


def wire_name(name: str) -> bytes:
    """A name as packets have it. Raises ValueError when it is none."""
    labels = [label.encode("ascii") for label in name.rstrip(".").split(".")]
    if not all(0 < len(label) <= _LABEL_BYTES_MAX for label in labels):
        raise ValueError(f"{name!r} is no name of a host")
    return b"".join(bytes([len(label)]) + label for label in labels) + b"\0"


def _after_name(packet: bytes, at: int, *, pointers: bool = True) -> int:
    """Where a name ends that begins at a byte."""
    began = at
    while length := packet[at]:
        if length > _LABEL_BYTES_MAX:
            if pointers and length >= 0xC0:
                return at + 2
            raise ValueError("a label is too long")
        at += 1 + length
    if at + 1 - began > _NAME_BYTES_MAX:
        raise ValueError("a name is too long")
    return at + 1


def _subnet_in(options: bytes) -> bytes | None:
    """The data of the first of these options of EDNS that names a subnet."""
    found, at = None, 0
    while at < len(options):
        end = at + 4 + int.from_bytes(options[at + 2 : at + 4])
        if end > len(options):
            raise ValueError("an option ends too late")
        if found is None and int.from_bytes(options[at : at + 2]) == _SUBNET:
            found = options[at + 4 : end]
        at = end
    return found
