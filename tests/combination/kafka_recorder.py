"""Decrypts the replication traffic in Kafka's topics, with the TLS 1.3 secrets that the run's own nodes log."""

from collections import defaultdict
from contextlib import closing, suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from everwrite.server.replication.protocol.wire.tunnel_records import Kind, decode_record
from tests.combination.findings import until
from tests.support.markers import Frames

KEY_LOGGER = """
import os, ssl
def load_cert_chain(context, *arguments, load=ssl.SSLContext.load_cert_chain, **options):
    context.keylog_filename = os.path.join(os.path.dirname(__file__), f"{os.getpid()}.keylog")
    return load(context, *arguments, **options)
ssl.SSLContext.load_cert_chain = load_cert_chain
"""
HEADER_BYTES, APPLICATION_DATA, HANDSHAKE_RECORDS_MAX = 5, 23, 8


class _Cipher:
    """TLS_AES_256_GCM_SHA384 in one direction (RFC 8446)."""

    def __init__(self, secret):
        key, iv = (
            HKDFExpand(SHA384(), size, bytes([0, size, len(label)]) + label + b"\0").derive(secret)
            for label, size in ((b"tls13 key", 32), (b"tls13 iv", 12))
        )
        self._aes, self._iv, self._sequence = AESGCM(key), int.from_bytes(iv), 0

    def decrypt(self, record):
        nonce = (self._iv ^ self._sequence).to_bytes(12)
        plain = self._aes.decrypt(nonce, record[HEADER_BYTES:], record[:HEADER_BYTES]).rstrip(b"\0")
        self._sequence += 1
        return plain[:-1] if plain[-1] == APPLICATION_DATA else b""


class _Direction:
    """What one node receives on one connection."""

    def __init__(self):
        self._buffer, self._frames, self._cipher, self._skipped, self._sequence = bytearray(), Frames(), None, 0, 0

    def feed(self, record, unused):
        if record.sequence != self._sequence:
            return  # a duplicate, or beyond a gap, where the receiver stops too
        self._sequence += 1
        self._buffer += record.payload if record.kind is Kind.DATA else b""
        while len(self._buffer) >= (end := HEADER_BYTES + int.from_bytes(self._buffer[3:HEADER_BYTES])):
            sealed = bytes(self._buffer[:end])
            del self._buffer[:end]
            yield from self._frames.feed(self._cipher.decrypt(sealed) if self._cipher else self._first(sealed, unused))

    def _first(self, sealed, unused):
        for cipher in unused:
            with suppress(InvalidTag):
                plain, self._cipher = cipher.decrypt(sealed), cipher
                return plain
        self._skipped += 1
        assert self._skipped <= HANDSHAKE_RECORDS_MAX, "no logged secret decrypts a connection through Kafka"
        return b""


class KafkaRecorder:
    """`folder` is on the nodes' PYTHONPATH."""

    def __init__(self, broker, folder):
        (folder / "sitecustomize.py").write_text(KEY_LOGGER)
        self._broker, self._folder = broker, folder
        self._offsets, self._directions = defaultdict(int), defaultdict(_Direction)

    def attach(self, *_):
        """The proxy carries only the links within regions."""

    def take(self, region):
        """The messages in the topics of a region's nodes since the last call."""
        records = [*self._records(region)]
        lines = [line.split() for path in self._folder.glob("*.keylog") for line in path.read_text().split("\n")[:-1]]
        secrets = {line[2] for line in lines if line[0].endswith("_TRAFFIC_SECRET_0")}
        unused = [_Cipher(bytes.fromhex(secret)) for secret in secrets]
        return [message for each in records for message in self._directions[region, each.connection].feed(each, unused)]

    def _records(self, region):
        import confluent_kafka

        settings = {"bootstrap.servers": self._broker.address, "group.id": "recorder", "enable.auto.commit": False}
        with closing(confluent_kafka.Consumer(settings)) as consumer:
            for topic in [name for name in consumer.list_topics(timeout=60).topics if f".{region}." in name]:
                consumer.assign([partition := confluent_kafka.TopicPartition(topic, 0, self._offsets[topic])])
                start, end = consumer.get_watermark_offsets(partition, timeout=60)
                assert start <= self._offsets[topic], f"{topic} has dropped records that were not searched"
                while self._offsets[topic] < end:
                    for message in until(lambda: consumer.consume(1000, 0.2), "the topic is read"):
                        assert not message.error(), message.error()
                        self._offsets[topic] = message.offset() + 1
                        yield decode_record(message.value())
