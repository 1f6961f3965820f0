"""FUNCTION and FCALL, compared with Redis."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.differential import Both

COUNTER = """#!lua name=counter
local calls = 0
redis.register_function('Bump', function(keys, args)
    calls = calls + 1
    return {calls, redis.call('incrby', keys[1], args[1])}
end)
"""
READER = """#!lua name=reader
redis.register_function{
    function_name = 'peek', description = 'runs a command', flags = {'allow-stale', 'no-writes'},
    callback = function(keys, args) return redis.call(args[1], keys[1]) end,
}
"""
INVALID = """
return 1
return (
local t = {} t.x.y = 1
x = 1
redis.call('ping')
redis.setresp(3)
redis.register_function()
redis.register_function(1)
redis.register_function('f', 1)
redis.register_function({}, f)
redis.register_function('f', f, 1)
redis.register_function('', f)
redis.register_function('a-b', f)
redis.register_function('f', f) redis.register_function('f', f)
redis.register_function('BUMP', f)
redis.register_function{callback=f}
redis.register_function{function_name='f'}
redis.register_function{function_name={}, callback=f}
redis.register_function{function_name='f', callback=1}
redis.register_function{function_name='f', callback=f, description={}}
redis.register_function{function_name='f', callback=f, flags=1}
redis.register_function{function_name='f', callback=f, flags={'x'}}
redis.register_function{function_name='f', callback=f, other=1}
"""


@pytest.fixture(autouse=True)
def no_libraries(both: Both) -> Iterator[None]:
    yield
    both.compare("function", "flush")


def test_the_life_of_a_library(both: Both) -> None:
    for code in (COUNTER, READER, COUNTER):
        both.compare("function", "load", code)
    both.run("""
        fcall bump 1 k 5 / fcall BUMP 1 k 2 / fcall bump 1 k x / fcall bump 0 / fcall_ro bump 1 k 1
        fcall peek 1 k get / fcall_ro peek 1 k get / fcall peek 1 k del / fcall nothing 0
        fcall bump x / fcall bump -1 / fcall bump 2 k
        ~ function list / function list libraryname READ* withcode / function list libraryname none
        function list libraryname / function list withcode withcode / function stats / function kill
        script flush / fcall_ro peek 1 k get
    """)
    both.compare("function", "load", "replace", COUNTER.replace("Bump", "add"))
    both.run("""
        fcall bump 1 k 1 / fcall add 1 k 1 / function delete Counter / function delete counter / fcall add 1 k 1
        function flush now / function flush sync async / function flush async / function list / fcall peek 1 k get
        function load now x / function nothing
    """)
    both.compare_arity("fcall fcall_ro function function|load function|delete function|stats function|kill")


def test_dumps_go_both_ways(both: Both) -> None:
    both.redis.require_real()  # the order of the libraries in its dump varies
    for code in (COUNTER, READER):
        both.compare("function", "load", code)
    for dump in both.ask("function", "dump"):
        for policy in ((), ("append",), ("replace",), ("FLUSH",), ("other",), ("flush", "flush")):
            ours, theirs = both.ask("function", "restore", dump, *policy)
            # Which of the two existing libraries the error names is not defined.
            assert ours == theirs.replace(b"reader", b"counter")
        both.run("function flush")
        both.compare("function", "load", COUNTER.replace("name=counter", "name=rival"))
        for policy in ("append", "replace", "flush"):
            both.compare("function", "restore", dump, policy)
            both.run("~ function list withcode / fcall peek 1 k exists")
        both.compare("function", "restore", dump[:-1] + b"?")
    both.run("set k v / function restore short")
    both.compare("function", "restore", both.ask("dump", "k")[1])


def test_invalid_libraries(both: Both) -> None:
    both.compare("function", "load", COUNTER)
    prefix = "#!lua name=bad\nlocal function f() end "
    both.run(("function", "load", prefix + line) for line in INVALID.strip().splitlines())
    shebangs = ["", "#!lua", "#!js name=a", "#!lua name=", "#!lua name=a-b", "#!lua x=y", "#!lua name=a name=b"]
    both.run(("function", "load", f"{shebang}\nreturn 1") for shebang in shebangs)
    both.run("function load '#!lua name=a' / function list")


def test_what_functions_see(both: Both) -> None:
    both.compare("eval", "return 1", 1, "k")
    for body in ("return KEYS", "x = 1", "return cjson.encode({...})", "redis.register_function = 1"):
        code = f'#!LUA NAME="lib"\nredis.register_function("err", function(...) {body} end)'
        both.compare("function", "load", "replace", code)
        both.compare("fcall", "err", 1, "k", "v")
