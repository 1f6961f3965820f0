"""EVAL and SCRIPT, compared with Redis."""

from __future__ import annotations

import hashlib

import pytest

from tests.support.differential import Both, Error

VALUES = r"""
return 1
return -3.99
return 2^63
return 0/0
return 'a\0b'
return true
return false
return nil
return
return {1, 'two', {3, false, true}, nil, 5}
return {}
return {ok='fine\r\nnow'}
return {err='MY own\nerror'}
return {err='bare'}
return {{err='ERR inner'}, {ok='inner'}}
return {err=1, 2}
return {double=3.5}
return {double=1/0}
return {big_number='123456789012345678901234567890'}
return {verbatim_string={format='txt', string='hi'}}
return {verbatim_string={format='x', string=''}}
return {verbatim_string={format='txt'}, 1}
return {map={a=1}}
return {set={a=true}}
return {map={[{1}]={set={}}}}
return print == nil
return {function() end, cjson.null, coroutine.create(function() end)}
return setmetatable({}, {__index=function() return 1 end})
return {KEYS, ARGV, #KEYS, #ARGV}
redis.setresp(3) return {true, false}
return redis.status_reply('PONG')
return redis.status_reply(1)
return redis.error_reply('')
return redis.error_reply('word')
return redis.error_reply('-CODE two words\r\n')
return redis.error_reply('two words')
return redis.error_reply()
return {redis.sha1hex(''), redis.sha1hex('a\0'), redis.sha1hex(12), redis.sha1hex({})}
return redis.sha1hex()
return {redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING}
return {redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL}
return {redis.REDIS_VERSION:sub(1, 4), math.floor(redis.REDIS_VERSION_NUM / 256), _VERSION}
return {redis.replicate_commands(), redis.set_repl(redis.REPL_ALL)}
return {redis.breakpoint(), redis.debug('x')}
redis.set_repl(9)
redis.set_repl()
redis.setresp(4)
redis.setresp()
return redis.log(redis.LOG_DEBUG, 'a', 1, {})
redis.log(1)
redis.log('x', 'y')
redis.log(7, 'y')
return redis.acl_check_cmd('get', 'k')
return redis.acl_check_cmd('nothing')
"""

CALLS = r"""
return redis.call('set', KEYS[1], ARGV[1])
return {redis.call('get', KEYS[1]), redis.call('get', 'none'), type(redis.call('get', 'none'))}
return redis.call('incr', KEYS[1])
return redis.pcall('incr', KEYS[1])
return redis.pcall('incr', KEYS[1]).err
return {pcall(redis.call, 'incr', KEYS[1])}
return {xpcall(function() redis.call('incr', KEYS[1]) end, function(e) return e.err end)}
redis.call('set', 'kept', 1) error('later')
return redis.call('get', 'kept')
return redis.call()
return redis.pcall()
return redis.call('nothing')
return redis.call('get')
return redis.call('get', {})
return redis.pcall('get', true)
return redis.call('eval', 'return 1', 0)
return redis.call('script', 'flush')
return redis.call('hello')
return redis.call('ping')
return #redis.call('time')
return redis.call('time', 1)
return {redis.call('mset', 'a', 1e15, 'b', 0.1, 'c', 1e100, 'd', -0.0, 'e', 1/0, 'f', 2^53), redis.call('get', 'a')}
return redis.call('mget', 'b', 'c', 'd', 'e', 'f')
redis.call('hset', 'h', 'f', 'v') redis.call('sadd', 's', 'm') return redis.call('zadd', 'z', 1.5, 'm')
return {redis.call('hgetall', 'h'), redis.call('smembers', 's'), redis.call('zscore', 'z', 'm')}
redis.setresp(3) return {redis.call('hgetall', 'h'), redis.call('smembers', 's'), redis.call('zscore', 'z', 'm')}
redis.setresp(3) return {type(redis.call('get', 'none')), redis.call('zrange', 'z', 0, -1, 'withscores')}
return redis.call('hgetall', 'h')
redis.call('select', 3) redis.call('set', 'a', 'three') return redis.call('getdel', 'a')
return redis.call('get', 'a')
return redis.call('select', 16)
return redis.call('select', 'x')
"""

ERRORS = r"""
return (
error('text')
error('text', 0)
error({err='CODE table'})
error({})
error(42)
error()
error(true)
error(redis.error_reply('MINE helper'))
local t = nil; return t.x
return 1 + {}
local function f() error('deep') end local function g() f() end g()
return undefined
undefined = 1
KEYS = {}
redis = 1
redis.call = 1
cjson.encode = 1
string.len = 1
_G.x = 1
rawset(_G, 'x', 1)
rawset(string, 'x', 1)
table.insert(math, 1)
setmetatable(_G, {})
setmetatable(redis, {})
getmetatable('').__index = 1
getmetatable('').__index.len = 1
return loadfile
return dofile
return require
return io
return debug
return python
return os.execute
return {type(os.clock()), rawget(_G, 'nothing'), type(rawget(_G, 'redis'))}
local n = 0 for _ in pairs(bit) do n = n + 1 end return n
return loadstring('return 1 + 1')()
return {loadstring('return (')}
return loadstring('x = 1')()
local parts = {'return ', '7'} return load(function() return table.remove(parts, 1) end)()
return {pcall(error, {1})}
return {pcall(error)}
return {pcall(function(...) return ... end, 1, 2)}
return {xpcall(function() return 1, 2 end, error)}
local c = coroutine.wrap(function(a) return coroutine.yield(a + 1) * 2 end) return {c(1), c(5), pcall(c)}
local c = coroutine.create(function() return redis.call('ping') end) return {coroutine.resume(c)}
coroutine.wrap(function() error('inside') end)()
coroutine.wrap(1)
return coroutine.yield()
"""


@pytest.mark.parametrize("scripts", [VALUES, CALLS, ERRORS], ids=["values", "calls", "errors"])
def test_scripts(both: Both, scripts: str) -> None:
    both.run(("eval", script, 2, "k", "k2", "v", "") for script in scripts.strip().splitlines())


@pytest.mark.parametrize("command", ["publish", "SPUBLISH"])
def test_read_only_scripts_cannot_publish(both: Both, command: str) -> None:
    call = f"return redis.call('{command}', 'channel', 'message')"
    function = f"{{function_name='tell', flags={{'no-writes'}}, callback=function() {call} end}}"
    both.run(f"""
        eval "{call}" 0 / eval_ro "{call}" 0 / evalsha_ro {hashlib.sha1(call.encode()).hexdigest()} 0
        eval_ro "{call.replace(".call", ".pcall")}" 0 / eval "#!lua flags=no-writes\\n{call}" 0
        multi / eval_ro "{call}" 0 / exec
        function load "#!lua name=teller\\nredis.register_function{function}" / fcall tell 0 / fcall_ro tell 0
        function delete teller
    """)


def test_arguments(both: Both) -> None:
    both.run("""
        eval "return 1" x / eval "return 1" -1 / eval "return 1" 2 k / eval "" 0 / eval "\\nerror('second')" 0
        evalsha short 0 / evalsha short x / evalsha 0000000000000000000000000000000000000000 0
        evalsha zzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzz 0 / evalsha_ro short 0
        eval_ro "return redis.call('get', KEYS[1])" 1 k / eval_ro "return redis.call('del', KEYS[1])" 1 k
        eval_ro "return redis.pcall('del', KEYS[1])" 1 k
        script nothing / script kill / script flush now / script flush sync async / script debug no / script debug x
    """)
    both.compare_arity("eval evalsha eval_ro evalsha_ro script script|load script|exists script|kill")


def test_shebangs(both: Both) -> None:
    shebangs = ["#!lua", "#!lua flags=", "#!lua flags=no-writes", "#!lua flags=allow-oom,no-writes flags=no-cluster"]
    shebangs += ["#!lua flags=allow-stale,allow-cross-slot-keys", "#!lua flags=x", "#!lua x=y", "#!js", "#!LUA"]
    for command in ("eval", "eval_ro"):
        both.run((command, f"{shebang}\nreturn redis.call('incr', 'k')", 0) for shebang in shebangs)
    both.run(("script", "load", f"{shebang}\nreturn 1") for shebang in shebangs)
    both.compare("eval", "#!lua", 0)


def test_the_life_of_a_script(both: Both) -> None:
    loaded, sent = (hashlib.sha1(body, usedforsecurity=False).hexdigest() for body in (b"return 'a'", b"return 'b'"))
    probe = f"script exists {loaded} {sent} {loaded.upper()} x / evalsha {loaded} 0 / evalsha_ro {sent.upper()} 0"
    both.run(f"""
        script flush / {probe}
        script load "return 'a'" / script load "return 'a'" / script load "return (" / {probe}
        eval_ro "return 'b'" 0 / {probe}
        script flush async / {probe}
        eval "return 'b'" 0 / {probe}
    """)


def test_databases_and_transactions(both: Both) -> None:
    both.run("""
        select 2 / eval "redis.call('set', KEYS[1], 2) return {KEYS[1], redis.call('keys', '*')}" 1 k
        eval "redis.call('select', 0) return redis.call('exists', KEYS[1])" 1 k / get k / select 0
        multi / script load "return 7" / eval "redis.call('incr', 'n') error('kept')" 0 / incr n / exec
    """)


def test_scripts_publish_and_wake_blocked_clients(both: Both) -> None:
    subscriber, worker = both.another(), both.another()
    subscriber.compare("subscribe", "events")
    worker.send("blpop", "undeclared", 0)
    both.compare("eval", "redis.call('rpush', 'undeclared', 'job') return redis.call('publish', 'events', 'added')", 0)
    assert b"added" in subscriber.compare_next()
    assert b"job" in worker.compare_next()


@pytest.mark.slow
def test_acls(both: Both) -> None:
    both.compare("acl", "setuser", "scripter", "on", ">a-long-password", "~mine", "+eval", "+get")
    limited = both.another()
    limited.compare("auth", "scripter", "a-long-password")
    for arguments in ("'get', 'mine'", "'get', 'other'", "'del', 'mine'", "'time'", "'select', 1"):
        for function in ("call", "pcall", "acl_check_cmd"):
            limited.compare("eval", f"return redis.{function}({arguments})", 0)
    both.compare("acl", "deluser", "scripter")


def test_differences(both: Both) -> None:
    ours = both.ours.ask
    assert ours("script", "debug", "yes").startswith(b"-ERR the Lua debugger is not supported")
    for name in ("getfenv", "setfenv", "newproxy"):
        assert b"nonexistent global variable" in ours("eval", f"return {name}", 0)
    assert both.ask("eval", "return type(string.dump)", 0) == (b"nil", b"function")
    assert isinstance(both.ask("eval", "return redis.call('role')", 0)[0], Error)


def test_info_and_the_server_alias(both: Both) -> None:
    count = "redis.call('set', 'k', 1) return redis.call('info', 'keyspace'):match('db0:keys=(%d+)')"
    assert both.ask("eval", count, 0) == (b"1", b"1")
    assert both.ask("eval", "return redis.call('info'):match('# Server')", 0) == (b"# Server", b"# Server")
    assert both.ours.ask("eval", "return {server == redis, server.call('get', 'k')}", 0) == b"*2\r\n:1\r\n$1\r\n1\r\n"
