"""An etcd in memory, as its JSON gateway answers: keys with revisions, transactions, leases and watches."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable
from typing import Any

import trio

from everwrite.errors import ConnectionLostError, ServerError, UnreachableError

Body = dict[str, Any]
LOOK_SECONDS = 0.1


class FakeEtcd:
    """What all its clients have in common. Leases end by trio's clock."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = 0
        self.keys: dict[str, Body] = {}
        self.events: list[Body] = []
        self.leases: dict[str, tuple[float, float]] = {}  # until when, and for how long from each renewal

    def expire(self) -> None:
        """End the leases that weren't renewed."""
        for lease in [lease for lease, (until, _) in self.leases.items() if until <= trio.current_time()]:
            self.revoke(lease)

    def revoke(self, lease: str) -> None:
        self.leases.pop(lease, None)
        if gone := [key for key, each in self.keys.items() if each["lease"] == lease]:
            self.revision += 1
            for key in gone:
                del self.keys[key]
                self.events.append({"type": "DELETE", "kv": {"key": key, "mod_revision": str(self.revision)}})

    def put(self, body: Body, revision: int) -> None:
        lease = body.get("lease", "0")
        if lease != "0" and lease not in self.leases:
            raise ServerError("etcd refuses it: requested lease not found", code="5")
        self.keys[body["key"]] = {**body, "lease": lease, "mod_revision": str(revision)}
        self.events.append({"kv": self.keys[body["key"]]})

    def among(self, key: str, body: Body) -> bool:
        return b64decode(body["key"]) <= b64decode(key) < b64decode(body["range_end"])

    def answer(self, path: str, body: Body) -> Any:
        """Carry out a request."""
        self.expire()
        now, answer = trio.current_time(), dict[str, Any]()
        if path == "kv/range":
            answer["kvs"] = [each for key, each in self.keys.items() if self.among(key, body)]
        elif path == "kv/put":
            self.put(body, self.revision + 1)
            self.revision += 1
        elif path == "kv/txn":
            held = [self.keys.get(each["key"], {"mod_revision": "0"})["mod_revision"] for each in body["compare"]]
            answer["succeeded"] = held == [each["mod_revision"] for each in body["compare"]]
            writes = [each["request_put"] for each in body["success"] if "request_put" in each]
            if answer["succeeded"]:
                for each in writes:
                    self.put(each, self.revision + 1)
                self.revision += 1
            answer["responses"] = [{"response_range": self.answer("kv/range", body["failure"][0]["request_range"])}]
        elif path == "lease/grant":
            answer["ID"] = str(1000 + self.revision + len(self.leases))
            self.leases[answer["ID"]] = now + int(body["TTL"]), int(body["TTL"])
        elif path == "lease/keepalive":
            known = self.leases.get(body["ID"])
            if known is not None:
                self.leases[body["ID"]] = now + known[1], known[1]
            answer["result"] = {"ID": body["ID"], **({"TTL": str(known[1])} if known else {})}
        elif path == "lease/revoke":
            self.revoke(body["ID"])
        return {"header": {"revision": str(self.revision)}, **answer}


class Line:
    """One node's way to it: `cut`, `slow`, or for so many transactions `deaf`: they get there, and no answer back;
    so many requests are `lost`."""

    def __init__(self, etcd: FakeEtcd) -> None:
        self.etcd = etcd
        self.delay = lambda: 0.001
        self.cut = False
        self.slow = False
        self.deaf = 0
        self.lost = 0

    async def call(self, path: str, body: Body) -> Any:
        await trio.sleep(12 if self.slow else self.delay())
        if self.cut or self.lost:
            self.lost = max(0, self.lost - 1)
            raise UnreachableError("etcd can't be reached: http://e:2379: refused")
        answer = self.etcd.answer(path, body)
        if path == "kv/txn" and self.deaf:
            self.deaf -= 1
            raise ConnectionLostError("etcd can't be reached: http://e:2379: ReadTimeout")
        return answer

    async def watch(self, body: Body, take: Callable[[Any], bool]) -> None:
        asked = body["create_request"]
        following = int(asked["start_revision"])
        while True:
            await trio.sleep(LOOK_SECONDS)
            if self.cut:
                raise UnreachableError("etcd can't be reached: http://e:2379: ReadError")
            self.etcd.expire()
            if following <= self.etcd.compacted:
                take({"canceled": True, "compact_revision": str(self.etcd.compacted)})
                return
            new = [each for each in self.etcd.events if int(each["kv"]["mod_revision"]) >= following]
            following = self.etcd.revision + 1
            if found := [each for each in new if self.etcd.among(each["kv"]["key"], asked)]:
                assert take({"events": found})

    async def close(self) -> None:
        """Nothing is open."""
