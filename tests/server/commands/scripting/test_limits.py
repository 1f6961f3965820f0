"""The time and memory limits of scripts, and the sandbox."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.server.requests.pubsub import service as pubsub
from tests.support.differential import decode
from tests.support.serving import Peer, Serving, request, served

PATIENT_MS = 60_000
MEMORY_BYTES = 4 << 20
WRITES = "redis.call('set', 'old', 'changed') redis.call('sadd', 'new', 1) "
# Thirty entries that give a table the length 2^29.
SPARSE = "local t = {" + "".join(f"[{2**power}]=1," for power in range(30)) + "} "
EXPONENTIAL = "local t = {('x'):rep(100)} for i = 1, 14 do t = {t, t, t, t, t, t} end "

GLOBALS = """
    _G _VERSION assert collectgarbage error gcinfo getmetatable ipairs load loadstring next pairs pcall rawequal rawget
    rawset select setmetatable tonumber tostring type unpack xpcall
    bit cjson cmsgpack coroutine math os redis server string struct table
"""

# Each runs for minutes or for ever, in little memory.
ENDLESS = [
    "while true do end",
    "local function f() return f() end f()",
    "while true do pcall(function() while true do end end) end",
    "while true do xpcall(function() while true do end end, function() while true do end end) end",
    "xpcall(error, function() while true do end end)",
    "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
    "local c = coroutine.wrap(function() while true do coroutine.yield() end end) while true do c() end",
    "while true do pcall(coroutine.resume, coroutine.running()) end",
    "while true do redis.pcall('get', 'old') end",
    "while true do (''):rep(2^31 - 1) end",
    "('a'):rep(100):find(('a*'):rep(30) .. 'b')",
    "('a'):rep(60):match(('a?'):rep(60) .. ('a'):rep(60) .. 'b')",
    "('a'):rep(500000):gsub('.-b', '')",
    "for _ in ('('):rep(500000):gmatch('%b()') do end",
    "local s = ('a'):rep(500000) while true do s:find(s:sub(250000) .. 'b', 1, true) collectgarbage() end",
    "local a, b = ('\\0'):rep(500000), ('\\0'):rep(500001) while a < b do end",
    "table.insert({}, -2^31 + 1, 1)",
    SPARSE + "while true do table.remove(t, 1) t[1] = 1 end",
    SPARSE + "while true do table.foreachi(t, math.randomseed) end",
    "local t = {} for i = 1, 20000 do t[i] = -i end while true do table.sort(t) end",
    "local s = 'return x' .. (' or x'):rep(40000) while true do loadstring(s) collectgarbage() end",
    "while true do redis.sha1hex('') end",
]
GREEDY = [
    "('x'):rep(2^31)",
    "('xx'):rep(2^62)",
    "local s = 'x' while true do s = s .. s end",
    "local t = {} while true do t[#t + 1] = {} end",
    "while true do pcall(string.rep, 'x', 2^30) end",
    "coroutine.resume(coroutine.create(function() local s = 'x' while true do s = s .. s end end))",
    "('x'):rep(100000):gsub('.', ('y'):rep(100000))",
    "load(function() return ('x'):rep(1000) end)",
    EXPONENTIAL + "cjson.encode(t)",
    EXPONENTIAL + "cmsgpack.pack(t)",
    "cjson.decode('[' .. ('{},'):rep(500000) .. '1]')",
    "cjson.encode_sparse_array(false, 0) cjson.encode({[2^30] = 1})",
    "redis.call('setrange', 'big', 2^22, 'x') redis.pcall('get', 'big')",
]
DEEP = [
    ("local function f() return 1 + f() end f()", b"stack overflow"),
    ("local function f() string.gsub('x', '.', f) end f()", b"stack overflow"),
    ("local function f() coroutine.wrap(f)() end f()", b"stack overflow"),
    ("return setmetatable({}, {__index = function(t, k) return t[k] end}).x", b"stack overflow"),
    ("assert(loadstring(('('):rep(10000)))", b"too many syntax levels"),
    ("('a'):rep(100000):match(('a?'):rep(100000))", b"pattern too complex"),
    ("local t = {} t[1] = t return t", b"nested too deeply"),
    ("local t = {} t.map = {t} return t", b"nested too deeply"),
    ("local t = {} t[1] = t cjson.encode_max_depth(2^30) cjson.encode(t)", b"excessive nesting"),
    ("cjson.decode_max_depth(2^30) cjson.decode(('['):rep(100000))", b"too many nested"),
    ("cmsgpack.unpack(('\\145'):rep(100000))", b"stack overflow"),
    ("unpack({}, -2^31, 2^31 - 1)", b"too many results"),
    ("struct.unpack(('b'):rep(10000), ('x'):rep(10000))", b"too many results"),
    ("assert(loadstring('\\27Lua'))", b"binary chunk"),
    ("local s = '\\27Lua' assert(load(function() local r = s s = nil return r end))", b"binary chunk"),
    ("\x1bLua", b"binary chunk"),
]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    """One server per test, because a timeout reduces the time limit of the scripts that follow it."""
    with served(tmp_path) as host:
        host.frontend.scripts.memory_limit_bytes = MEMORY_BYTES
        yield host


@pytest.fixture
def client(host: Serving) -> Iterator[Peer]:
    """A client whose key `old` must keep its value, and whose key `new` must not appear."""
    host.frontend.scripts.time_limit_ms = PATIENT_MS
    with host.connect() as client:
        client.ask("set", "old", "kept")
        yield client
        host.frontend.scripts.time_limit_ms = PATIENT_MS
        check = "return {redis.call('get', 'old'), redis.call('exists', 'new')}"
        assert decode(client.ask("eval", check, 0)) == [b"kept", 0]


@pytest.mark.parametrize("script", ENDLESS, ids=range(len(ENDLESS)))
def test_time_limit(host: Serving, client: Peer, script: str) -> None:
    host.frontend.scripts.time_limit_ms = 10
    host.frontend.scripts.memory_limit_bytes = 1 << 30
    reply = client.ask("eval", f"{WRITES}; {script}", 0)
    host.frontend.scripts.memory_limit_bytes = MEMORY_BYTES
    assert reply == (
        b"-ERR the script exceeded its time limit of 10 ms (script_time_limit_ms); its writes were rolled back\r\n"
    )


@pytest.mark.parametrize("script", GREEDY, ids=range(len(GREEDY)))
def test_memory_limit(host: Serving, client: Peer, script: str) -> None:
    reply = client.ask("eval", f"{WRITES}; {script}", 0)
    assert reply.startswith(b"-ERR the script exceeded its memory limit of 4194304 bytes (script_memory_bytes); its")
    assert host.frontend.scripts.memory_bytes < MEMORY_BYTES


@pytest.mark.parametrize(("script", "error"), DEEP, ids=range(len(DEEP)))
def test_recursion_and_bytecode(client: Peer, script: str, error: bytes) -> None:
    reply = client.ask("eval", script, 0)
    assert reply.startswith(b"-ERR")
    assert error in reply


def test_a_series_of_runaway_scripts_gets_less_time(host: Serving, client: Peer) -> None:
    host.frontend.scripts.time_limit_ms = 200
    client.send(request("eval", "while true do end", 0) * 2)
    assert b"time limit" in client.reply()
    assert b"reduced because another script just exceeded it" in client.reply()


def test_in_a_transaction_only_the_script_is_rolled_back(host: Serving, client: Peer) -> None:
    host.frontend.scripts.time_limit_ms = 10
    greedy, endless = (f"{WRITES} redis.call('del', 'log'); {script}" for script in (GREEDY[0], ENDLESS[0]))
    commands = [("rpush", "log", 1), ("eval", greedy, 0), ("rpush", "log", 2), ("eval", endless, 0)]
    for command in [("multi",), *commands, ("eval", "return 1", 0), ("lrange", "log", 0, -1)]:
        client.ask(*command)
    replies = decode(client.ask("exec"))
    assert [replies[0], replies[2], replies[5]] == [1, 2, [b"1", b"2"]]
    assert b"memory limit" in replies[1]
    assert b"time limit" in replies[3]
    assert replies[4].startswith(b"ERR the script was not run")


def test_messages_of_a_script_that_is_rolled_back_are_dropped(host: Serving, client: Peer) -> None:
    greedy = ("eval", f"redis.call('publish', 'c', 'dropped') {WRITES}; {GREEDY[0]}", 0)
    with host.connect() as subscriber:
        subscriber.ask("subscribe", "c")
        for command in (greedy, ("multi",), ("incr", "n"), greedy, ("publish", "c", "kept"), ("exec",)):
            client.ask(*command)
        assert decode(subscriber.reply()) == [b"message", b"c", b"kept"]


@pytest.mark.parametrize("command", ["publish", "spublish"])
@pytest.mark.parametrize(("size", "count"), [(100_000, 11), (0, 10_000)])
def test_messages_count_towards_a_limit(
    client: Peer, monkeypatch: pytest.MonkeyPatch, command: str, size: int, count: int
) -> None:
    monkeypatch.setattr(pubsub, "STAGED_BYTES_MAX", 1 << 20)
    script = f"redis.call('incr', KEYS[1]) for i = 1, ARGV[1] do redis.pcall('{command}', 'c', ARGV[2]) end return 1"
    key, text = f"{command}{size}", b"x" * size
    assert b"messages exceed" in client.ask("eval", script, 1, key, count, text)
    assert [decode(client.ask("eval", script, 1, key, count // 2, text)) for _ in range(3)] == [1, 1, 1]
    assert decode(client.ask("get", key)) == b"3"


def test_events_of_misses_stop_at_that_limit(host: Serving, client: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pubsub, "STAGED_BYTES_MAX", 10_000)
    client.ask("config", "set", "notify-keyspace-events", "Em")
    with host.connect() as subscriber:
        subscriber.ask("subscribe", "__keyevent@0__:keymiss")
        client.ask("eval", "for i = 1, 1000 do redis.call('get', 'none') end", 0)
        client.ask("publish", "__keyevent@0__:keymiss", "end")
        heard = [*iter(lambda: decode(subscriber.reply())[2], b"end")]
    client.ask("config", "set", "notify-keyspace-events", "")
    assert 0 < len(heard) < 100


def test_a_reply_without_end(host: Serving, client: Peer) -> None:
    host.frontend.scripts.time_limit_ms = 10
    assert b"time limit" in client.ask("eval", f"{WRITES} {EXPONENTIAL} return t", 0)


def test_arguments_do_not_count_against_the_memory_limit(client: Peer) -> None:
    assert decode(client.ask("eval", "return #ARGV[1]", 0, b"x" * 2 * MEMORY_BYTES)) == 2 * MEMORY_BYTES


def test_libraries_have_the_limits_too(host: Serving, client: Peer) -> None:
    header = "#!lua name=greedy\n"
    assert b"memory limit" in client.ask("function", "load", header + "local s = ('x'):rep(2^30)")
    hoard = "local t = {} redis.register_function('hoard', function() t[#t + 1] = ('x'):rep(2^20 + #t) return #t end)"
    client.ask("function", "load", header + hoard)
    assert [decode(client.ask("fcall", "hoard", 0)) for _ in range(6)] == [1, 2, 3, 4, 1, 2]
    host.frontend.scripts.time_limit_ms = 10
    assert b"time limit" in client.ask("function", "load", "replace", header + "while true do end")


def test_a_script_cannot_start_another(client: Peer) -> None:
    inner = "*3\r\n$4\r\neval\r\n$8\r\nreturn 1\r\n$1\r\n0\r\n"
    reply = client.ask("eval", "return redis.pcall('ew.once', ('i'):rep(16), 'eval', 'return 1', 0)", 0)
    assert reply.startswith(b"-ERR")
    assert b"-ERR" in client.ask("eval", "return redis.pcall('ew.group', ARGV[1], '')", 0, inner)


def test_only_the_allowed_globals_are_reachable(client: Peer) -> None:
    walk = """
        local seen, found = {}, {}
        local function visit(value, path)
            if type(value) ~= 'table' then found[#found + 1] = path .. ' ' .. type(value) return end
            if value == KEYS or value == ARGV then return end
            if seen[value] then found[#found + 1] = path .. ' alias' return end
            seen[value] = true
            assert(not pcall(rawset, value, 'x', 1), path .. ' is writable')
            for name, inner in pairs(value) do visit(inner, path .. '.' .. name) end
            visit(getmetatable(value), path .. '#')
        end
        visit(_G, '')
        visit(getmetatable(''), '#')
        return found
    """
    found = dict(line.decode().split() for line in decode(client.ask("eval", walk, 0)))
    assert [path for path, kind in found.items() if kind == "userdata"] == [".cjson.null"]
    assert {path.split(".")[1] for path in found if "#" not in path} == set(GLOBALS.split())
    assert [path for path in found if path.startswith(".os.")] == [".os.clock"]


def test_log_lines_are_escaped_and_short(client: Peer, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "everwrite.scripts"):
        client.ask("eval", "redis.log(redis.LOG_WARNING, 'a\\n\\27', 2, ('x'):rep(5000), 'more')", 0)
    assert caplog.messages == ["script: 'a\\n\\x1b 2 " + "x" * 1018 + "'"]
