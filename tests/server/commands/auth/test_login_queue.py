"""Wrong passwords do not keep right ones from their check. Time is virtual, and a hash takes 50 ms."""

import threading
from types import SimpleNamespace

import pytest
import trio

from everwrite.server.commands.auth import logins
from everwrite.server.commands.auth.audit import Audit
from everwrite.server.commands.auth.logins import WAITING_BY_NAME_MAX, Logins, TooManyLogins
from everwrite.server.commands.auth.passwords import digest_of
from everwrite.server.commands.auth.rules import User

HASH_SECONDS = 0.05


class Node:
    def __init__(self):
        self.users, self.hashes, self.refusals = {}, 0, 0
        for name in (b"shop", b"blog"):
            self.set_password(name, b"new")
        self.logins = Logins(SimpleNamespace(users=self.users, local_digests=(), refresh_user=bool), Audit())

    def set_password(self, name, password, salt=b"s" * 16):
        self.users[name] = User(salt, enabled=True, passwords=(salt + digest_of(password),))

    def derive(self, salt, digest):
        self.hashes += 1
        return salt + digest

    async def log_in(self, name, password, host="proxy"):
        try:
            return await self.logins.verify(name, password, f"{host}:1", "toplevel") is not None
        except TooManyLogins:
            self.refusals += 1
            return False


@pytest.fixture
def node(monkeypatch, autojump_clock):
    run_sync, thread = trio.to_thread.run_sync, threading.current_thread()

    async def slowly(function, *arguments, **options):
        if threading.current_thread() is not thread:
            return await run_sync(function, *arguments, **options)  # the package's node, which runs meanwhile
        await trio.sleep(HASH_SECONDS)
        return function(*arguments)

    node = Node()
    monkeypatch.setattr(logins, "derive", node.derive)
    monkeypatch.setattr(trio.to_thread, "run_sync", slowly)
    return node


@pytest.mark.trio
@pytest.mark.parametrize(
    ("attempt", "hashes_max"),
    [
        (lambda _n: (b"shop", b"old"), 2),
        (lambda n: (b"shop", b"old", str(n % 150)), 2),
        (lambda _n: (b"deleted", b"old"), 2),
        (lambda n: (b"blog", b"guess %d" % n), 400),
        (lambda n: (b"shop", b"guess %d" % n, "other"), 400),
    ],
)
@pytest.mark.slow
async def test_a_first_login_is_prompt_among_failing_ones(node, attempt, hashes_max):
    async with trio.open_nursery() as nursery:
        for number in range(400):
            nursery.start_soon(node.log_in, *attempt(number))
        await trio.sleep(2 * HASH_SECONDS + 0.01)
        with trio.fail_after(4 * HASH_SECONDS):
            assert await node.log_in(b"shop", b"new")
    assert node.hashes <= hashes_max
    assert node.refusals == (400 - WAITING_BY_NAME_MAX if hashes_max == 400 else 0)


@pytest.mark.trio
@pytest.mark.soak
async def test_guessing_addresses_share_one_turn(node):
    async with trio.open_nursery() as nursery:
        for number in range(200):
            nursery.start_soon(node.log_in, b"shop", b"guess %d" % number, str(number % 20))
        await trio.sleep(45 * HASH_SECONDS)
        with trio.fail_after(4 * HASH_SECONDS):
            assert await node.log_in(b"shop", b"new")


@pytest.mark.trio
async def test_a_pool_costs_one_hash(node):
    async with trio.open_nursery() as nursery:
        for _ in range(1000):
            nursery.start_soon(node.log_in, b"shop", b"new")
    assert (node.hashes, node.refusals) == (1, 0)


@pytest.mark.slow
@pytest.mark.trio
@pytest.mark.parametrize("salt", [b"s" * 16, b"t" * 16])
async def test_a_cached_result_follows_the_user(node, salt):
    assert [await node.log_in(b"shop", each) for each in (b"new", b"next")] == [True, False]
    node.set_password(b"shop", b"next", salt)
    assert [await node.log_in(b"shop", each) for each in (b"new", b"next")] == [False, True]


@pytest.mark.slow
@pytest.mark.trio
async def test_an_old_password_does_not_lock_out_the_operator_of_a_busy_script(node):
    assert node.logins.verify_blocking(b"shop", b"old", "proxy:1") is None
    with pytest.raises(TooManyLogins):
        node.logins.verify_blocking(b"shop", b"guess", "proxy:1")
    await trio.sleep(1.1)
    assert node.logins.verify_blocking(b"shop", b"old", "proxy:1") is None
    assert node.logins.verify_blocking(b"blog", b"new", "proxy:1") is not None
