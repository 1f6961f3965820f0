"""Levels by bucket, with real processes: what each protocol may do when nodes are gone."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
import redis

import everwrite
from everwrite.errors import Outcome
from tests.cluster.processes import HOST, running_region
from tests.cluster.quorum_load import Client
from tests.support import eventually

BUCKETS = ("--bucket=one:=ONE", "--bucket=all:=ALL")
TIMEOUT = 30.0  # a bound, far above what anything takes


@pytest.mark.soak
def test_the_level_of_a_bucket_counts_in_every_protocol(tmp_path: Path) -> None:
    with running_region(tmp_path, 3, *BUCKETS) as region, closing(Client()) as http:
        first, second, third = region.nodes
        python = everwrite.Client(f"{HOST}:{first.redis_port}", timeout=TIMEOUT, learn_nodes=False)
        resp = first.client()
        with closing(python), closing(resp):
            python.put_many({b"one:k": b"1", b"all:k": b"1", b"k": b"1"})
            assert [resp.execute_command("EW.CONSISTENCY", "GET", key) for key in ("one:k", "all:k", "k")] == [
                b"ONE", b"ALL", b"LOCAL_QUORUM",
            ]  # fmt: skip
            third.end()

            def refused() -> everwrite.Unavailable | None:
                try:
                    python.put(b"all:k", b"2")
                except everwrite.Unavailable as error:
                    return error
                except everwrite.WriteTimeout, everwrite.ReadTimeout:
                    return None
                raise AssertionError("a write was acknowledged by a node that is gone")

            error = eventually(refused, what="the loss is noticed")
            assert (error.required, error.alive, error.outcome) == (3, 2, Outcome.NOT_APPLIED)
            with pytest.raises(redis.ResponseError, match=r"^UNAVAILABLE .*\(required 3, alive 2\)$"):
                resp.mget("k", "one:k", "all:k")
            assert http.http(first, "DELETE", "/v1/keys/all%3Ak")[0] == 503
            python.put(b"k", b"2")
            # What a request asks for goes before.
            assert python.get(b"all:k", consistency="LOCAL_QUORUM") == b"1"
            with pytest.raises(everwrite.Unavailable):
                python.get(b"all:k")
            assert http.http(first, "GET", "/v1/keys/all%3Ak?consistency=ONE") == (200, b"1")

            second.end()
            eventually(lambda: http.http(first, "PUT", "/v1/keys/k", "3")[0] == 503, what="the second loss is noticed")
            assert http.http(first, "PUT", "/v1/keys/one%3Ak", "3") == (204, b"")
            assert (python.get(b"one:k"), resp.get("one:k")) == (b"3", b"3")
            with pytest.raises(everwrite.Unavailable):
                python.get_many([b"one:k", b"k"])


@pytest.mark.soak
def test_what_python_carries_out_reaches_the_nodes_of_buckets_across_regions(tmp_path: Path) -> None:
    with (
        running_region(tmp_path, 4, "--bucket=s:=SERIAL", "--bucket=g:=GLOBAL_QUORUM") as region,
        closing(region.nodes[0].client()) as client,
    ):
        # Of 12 keys some are another node's to answer for.
        for key in (f"{bucket}{number}" for bucket in ("s:", "g:", "k:") for number in range(12)):
            assert (
                eventually(lambda key=key: _done(client, "EW.CAS", key, "", "1"), what="regions can be asked") != b"1"
            )
            assert client.execute_command("EW.WHY", key)[b"key"] == key.encode()
            with pytest.raises(redis.ResponseError, match="wrong number of arguments"):
                client.execute_command("SET", key)


def _done(client: redis.Redis, *words: str) -> tuple[object] | None:
    try:
        return (client.execute_command(*words),)
    except redis.ResponseError as error:
        assert str(error).startswith("UNAVAILABLE"), error
        return None
