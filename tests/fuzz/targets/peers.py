"""Peer messages. An input is [connection, message...], delivered to a node of a running region with real stores.

The node may close the connection or stop with one of its own errors, but no exception may escape the replicator.
Starting a region is slow, so one serves several inputs, and a failure may depend on those before it.
"""

import functools
import struct
from contextlib import suppress

import msgpack
import msgspec
from msgspec import inspect

from everwrite.errors import EverwriteError, ProtocolError
from everwrite.server.replication.protocol.wire import codec
from everwrite.server.replication.protocol.wire.messages import Message
from tests.fuzz.structures import mutate as mutate
from tests.fuzz.structures import unpack
from tests.support.bootstrap import FillingNetwork

REGION_SECONDS = 20.0  # of virtual time


@functools.cache
def _region():
    return FillingNetwork(2, 2)


def _example(kind):
    """A value of a msgspec type."""
    match kind:
        case inspect.StructType():
            return [*([kind.tag] if kind.tag else []), *(_example(field.type) for field in kind.fields)]
        case inspect.UnionType():
            return _example(kind.types[0])
        case inspect.DictType():
            return {_example(kind.key_type): _example(kind.value_type)}
        case inspect.TupleType():
            return [_example(item) for item in kind.item_types]
        case inspect.CollectionType():
            return [_example(kind.item_type)]
        case inspect.EnumType():
            return next(iter(kind.cls)).value
    return {inspect.BoolType: True, inspect.BytesType: b"\0", inspect.StrType: "us-b-0"}.get(type(kind), 1)


def seeds():
    """One message of each type, and the traffic of a start, some writes, a quorum read and a join."""
    messages = [_example(kind) for kind in inspect.type_info(Message).types]
    network = FillingNetwork(2, 2)
    node, peer = network.nodes.values()
    peer.set(b"key", b"value")
    peer.ask([b"key"], 1, 1.0)
    node.ask([b"key"], 1, 1.0)
    network.run(2.0)
    network.join("us-c")
    network.run(2.0)
    frames = [frame for each in network.nodes.values() for _, _, frame in each.sent]
    by_shape = {(frame[5], len(frame) // 16): frame for frame in reversed(frames)}
    messages += [msgspec.msgpack.decode(frame[4:]) for frame in by_shape.values()]
    return [msgpack.packb([connection, message]) for message in messages for connection in (0, 1)]


def check(data):
    with suppress(ProtocolError):
        decoder = codec.FrameDecoder()
        decoder.feed(data)
        while decoder.next_message():
            pass
    value = unpack(data)
    if not isinstance(value, list) or len(value) < 2 or not isinstance(value[0], int):
        return
    bodies = [msgpack.packb(message) for message in value[1:]]
    try:
        codec.decode(bodies[0])
    except ProtocolError:
        return
    network, reusable = _region(), False
    node, peer = network.nodes.values()
    try:
        connection = sorted(node.ends)[value[0] % len(node.ends)]
        node.call("received", connection, b"".join(struct.pack("<I", len(body)) + body for body in bodies))
        if node.failure is None:
            node.set(b"key", b"value")
        network.run(0.02)
        failures = [each.failure for each in (node, peer) if each.failure is not None]
        assert all(isinstance(failure, EverwriteError) for failure in failures), failures
        if not failures and len(node.ends) < 2:
            network.run(0.5)
        reusable = not failures and len(node.ends) == 2 and network.now < REGION_SECONDS
    finally:
        if not reusable:
            _region.cache_clear()
