"""A program against the Python client of the previous release. Arguments: a key prefix, and a node of each region."""

import asyncio
import sys

import everwrite
from everwrite.client import AsyncClient, Client


def use_blocking(key: bytes, here: str, there: str) -> None:
    with Client(here, timeout=60) as client, Client(there, timeout=60) as remote:
        client.put(key, b"first", ttl=3600)
        assert 0 < client.ttl(key) <= 3600
        assert client.why(key)
        client.put_many({key + b":a": b"1", key + b":b": b"2"})
        assert sorted(client.keys(key + b":")) == [key + b":a", key + b":b"]
        assert client.pop(key + b":a") == b"1"
        assert client.counter(key + b":counter").increment(5) == 5
        client.set(key + b":set").add(b"member")
        assert client.execute("SISMEMBER", key + b":set", "member") == 1
        assert client.compare_and_set(key + b":swapped", None, b"won")
        assert not client.compare_and_set(key + b":swapped", None, b"lost")
        with client.lock(key + b":lock", ttl=60):
            session = client.session()
            session.put(key, b"second")
        assert remote.session(session.token).get(key) == b"second"
        try:
            client.get(key + b":set")
        except everwrite.WrongTypeError:
            return
        raise AssertionError("an error reply has lost its type")


async def use_async(key: bytes, address: str) -> None:
    async with AsyncClient(address, timeout=60) as client:
        assert await client.get(key) == b"second"
        await client.put(key, b"done")


if __name__ == "__main__":
    use_blocking(sys.argv[1].encode(), *sys.argv[2:])
    asyncio.run(use_async(sys.argv[1].encode(), sys.argv[2]))
