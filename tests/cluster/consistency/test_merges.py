"""Merges between regions of three nodes that must not depend on the node which made the writes."""

import pytest

from tests.cluster.processes import HOST, everwrite, running_lab
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

FAR = 9_000_000_000


def test_ttls_evictions_and_folds(tmp_path):
    with running_lab(tmp_path, regions=2, nodes=3) as lab:
        port = lab.port("us-east", "http")

        settings = "memory.maxmemory=1mb", "memory.maxmemory-policy=volatile-ttl"
        everwrite("config", "set", *settings, f"--node={HOST}:{port}", cwd=tmp_path)
        east, west = lab.clients()
        for key in ("cart", "login"):
            east.hset(key, mapping=dict.fromkeys(range(2000), 1))
            east.expire(key, 1000)
        east.set("page", "text", ex=1000)
        east.set("lease", 1, exat=FAR)
        east.setrange("bits", 0, b"\1" * 1000)
        eventually(lambda: west.bitcount("bits") == 1000 and west.memory_usage("bits") < 1100, seconds=60)

        lab.control("cut", "us-east", "eu-west")
        assert [west.persist("cart"), west.persist("page"), west.hset("login", "seen", 1)] == [1, 1, 1]
        assert west.expireat("lease", FAR + 9, gt=True) == east.expireat("lease", FAR + 1, gt=True) == 1
        east.set("filler", b"x" * 800_000, ex=2000)
        east.set("more", b"x" * 500_000, ex=3000)
        eventually(lambda: not east.exists("cart", "login", "page"))
        lab.control("kill", "eu-west")
        lab.heal()
        lab.control("start", "eu-west")
        eventually(lambda: east.expiretime("lease") == FAR + 9, seconds=60)
        assert (east.hlen("cart"), east.ttl("cart"), east.get("page"), east.exists("login")) == (2000, -1, b"text", 0)
