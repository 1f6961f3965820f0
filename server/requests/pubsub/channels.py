"""The subscriptions of this node's clients: SUBSCRIBE and its relatives, and delivery to the subscribers."""

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.glob import matches
from everwrite.server.commands.resp.resp import encode
from everwrite.server.commands.table.pubsub import check_length
from everwrite.server.requests.pubsub.pushes import Pushes, bulk, push_header
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.topics import CHANNEL, PATTERN, REGIONAL, REGIONAL_SHARD, SHARD, Publication

if TYPE_CHECKING:
    from everwrite.server.commands.auth.policy import Policy
    from everwrite.server.requests.connections.client import Client

__all__ = ["Channels", "Confirm"]

# Once the region knows this node's subscriptions, calls the function and replies what it returns. Returns LATER.
Confirm = Callable[["Client", Callable[[], bytes]], object]

_PREFIXES: Final = {CHANNEL: "", SHARD: "s", PATTERN: "p"}
_NOTIFICATION: Final = re.compile(rb"__key(?:space|event)@(\d\d?)__:")
# Dictionaries serve as ordered sets.
_Names = tuple[dict[bytes, None], ...]


class Channels:
    """Subscribes clients, here and at `router`. `commands` has the handlers for `Control`."""

    def __init__(self, router: Router, pushes: Pushes, confirm: Confirm, policy: Policy) -> None:
        self.delivered = 0
        self.commands: dict[str, Callable[[Client, list[bytes]], object]] = {}
        for kind, prefix in _PREFIXES.items():
            self.commands[f"{prefix}subscribe"] = partial(self._subscribe, kind)
            self.commands[f"{prefix}unsubscribe"] = partial(self._unsubscribe, kind)
        self._router = router
        self._pushes = pushes
        self._confirm = confirm
        self._policy = policy
        self._by_client: dict[Client, _Names] = {}
        # By kind and name. A client stays here until its unsubscription is confirmed: other nodes count it till then.
        self._subscribers: tuple[dict[bytes, dict[Client, None]], ...] = ({}, {}, {})

    def __len__(self) -> int:
        return len(self._by_client)

    def counts(self, client: Client) -> Sequence[int]:
        """The number of a client's subscriptions, by kind."""
        return [len(names) for names in self._by_client.get(client, ({}, {}, {}))]

    def forget(self, client: Client) -> None:
        """End all subscriptions of a client, without telling it."""
        for kind, names in enumerate(self._by_client.pop(client, ())):
            for name in names:
                self._router.subscribe((kind, name), -1)
            self._remove(client, kind, names)
            self._pushes.release(client, names)
        client.subscribed = False

    def deliver(self, messages: Iterable[Publication]) -> None:
        """Push messages to their subscribers on this node."""
        if not any(self._subscribers):
            return
        channels, shards, patterns = self._subscribers
        for kind, channel, payload in messages:
            if kind in (CHANNEL, REGIONAL):
                if clients := channels.get(channel):
                    self._push(clients, b"3\r\n$7\r\nmessage\r\n", channel, payload)
                for pattern, clients in patterns.items():
                    if matches(pattern, channel):
                        self._push(clients, b"4\r\n$8\r\npmessage\r\n" + bulk(pattern), channel, payload)
            elif kind in (SHARD, REGIONAL_SHARD) and (clients := shards.get(channel)):
                self._push(clients, b"3\r\n$8\r\nsmessage\r\n", channel, payload)

    def _push(self, clients: Collection[Client], head: bytes, channel: bytes, payload: bytes) -> None:
        if channel[:2] == b"__" and (found := _NOTIFICATION.match(channel)):
            clients = [each for each in clients if self._policy.may_hear(each.user, channel, int(found[1]))]
        self.delivered += len(clients)
        send, encoded = self._pushes.send, {}
        for client in clients:
            protocol = client.protocol
            if protocol not in encoded:
                parts = b">" if protocol == 3 else b"*", head, len(channel), channel, len(payload), payload
                encoded[protocol] = b"%b%b$%d\r\n%b\r\n$%d\r\n%b\r\n" % parts
            send(client, encoded[protocol])

    def _subscribe(self, kind: int, client: Client, args: list[bytes]) -> object:
        for name in args[1:]:
            check_length(name, pattern=kind == PATTERN)
        names = self._by_client.get(client, ({}, {}, {}))
        if self._router.is_full and not all(self._router.own.count((kind, name)) for name in args[1:]):
            raise CommandError("ERR the cluster's memory for channel names is used up; unsubscribe from some channels")
        self._pushes.reserve(client, {name for name in args[1:] if name not in names[kind]})
        self._by_client[client] = names
        client.subscribed, replies = True, []
        for name in args[1:]:
            if name not in names[kind]:
                names[kind][name] = None
                self._subscribers[kind].setdefault(name, {})[client] = None
                self._router.subscribe((kind, name), 1)
            replies.append(_confirmation(client, "subscribe", kind, name, names))
        # Pushes wait for the end of the command, so the first messages queue up behind these.
        reply = self._announce(client, replies)
        return self._confirm(client, lambda: reply)

    def _unsubscribe(self, kind: int, client: Client, args: list[bytes]) -> object:
        names = self._by_client.get(client, ({}, {}, {}))
        removed, replies = [], []
        wanted: Sequence[bytes | None] = args[1:] or list(names[kind])
        for name in wanted or [None]:
            if name is not None and name in names[kind]:
                del names[kind][name]
                removed.append(name)
                self._router.subscribe((kind, name), -1)
            replies.append(_confirmation(client, "unsubscribe", kind, name, names))
        self._pushes.release(client, removed)

        def finish() -> bytes:
            self._remove(client, kind, removed)
            if not any(names):
                self.forget(client)
            return self._announce(client, replies)

        return self._confirm(client, finish)

    def _announce(self, client: Client, confirmations: list[bytes]) -> bytes:
        """Push confirmations, or in a transaction return them as the reply, where they keep their place."""
        if client.in_exec:
            return b"".join(confirmations)
        self._pushes.send(client, b"".join(confirmations))
        return b""

    def _remove(self, client: Client, kind: int, names: Iterable[bytes]) -> None:
        subscribers = self._subscribers[kind]
        for name in names:
            del subscribers[name][client]
            if not subscribers[name]:
                del subscribers[name]


def _confirmation(client: Client, verb: str, kind: int, name: bytes | None, names: _Names) -> bytes:
    count = len(names[SHARD]) if kind == SHARD else len(names[CHANNEL]) + len(names[PATTERN])
    elements = (encode(each, client.protocol) for each in (_PREFIXES[kind] + verb, name, count))
    return push_header(client, 3) + b"".join(elements)
