"""The Lua libraries: cjson, cmsgpack, struct, bit and patterns. An input is [format or pattern, data, number].

Calls may raise Lua errors, but what a library has decoded must survive its own encoder.
"""

import functools
import json
from random import Random

import msgpack

from tests.fuzz.harness import Runner, no_logged_errors
from tests.fuzz.structures import mutate as mutate
from tests.fuzz.structures import unpack_as
from tests.server.commands.scripting.test_libraries import document
from tests.support.stores import open_store

SCRIPT = """
local form, data, n = ARGV[1], ARGV[2], tonumber(ARGV[3])
local function same(a, b, depth)
    if depth > 10 then return true end -- cmsgpack cuts deep tables off
    if type(a) ~= type(b) then return false end
    if type(a) == 'number' then return a ~= a or math.abs(a - b) <= math.abs(a) * 1e-12 or math.abs(a) > 1e308 end
    if type(a) ~= 'table' then return a == b end
    for k, v in pairs(a) do
        if type(k) ~= 'table' and not same(v, b[k], depth + 1) then return false end
    end
    return true
end
for decode, encode in pairs({[cjson.decode] = cjson.encode, [cmsgpack.unpack] = cmsgpack.pack}) do
    local decoded, value = pcall(decode, data)
    local encoded, text = pcall(encode, value)
    if decoded and encoded then assert(same(value, decode(text), 0), 'a round trip changed the value') end
    pcall(cjson.encode, value)
end
pcall(cmsgpack.unpack_one, data, n)
pcall(cmsgpack.unpack_limit, data, n, #form)
pcall(struct.size, form)
pcall(struct.pack, form, n, data, n, data)
pcall(function() return struct.pack(form, struct.unpack(form, data, n)) end)
for _, name in ipairs({'tobit', 'tohex', 'lshift', 'rshift', 'arshift', 'rol', 'ror', 'bswap', 'bxor'}) do
    pcall(bit[name], n, n)
end
local text = data:sub(1, 64)
pcall(string.find, text, form, n)
pcall(string.find, text, form, n, true)
pcall(string.match, text, form)
pcall(string.gsub, text, form, text, n)
pcall(function() for _ in text:gmatch(form) do end end)
pcall(string.rep, form, n)
pcall(unpack, {1}, n, #form)
return 'done'
"""
FORMS = [b">i3 x f d", b"!4 bBhHlLT", b"s Bc0 c2", b"(%w+)=()%1", b"%b{}", b"^%f[%a][^a-c%d]*.-x?$"]
WORDS = [b"\\ud83d\\ude00", b"2147483647", b"1e999", b"%f[", b"%b", b"\xdd\xff\xff\xff\xff", b"\xdf", b"\xdb", b"\xcf"]


def seeds():
    random = Random(1)
    for form in FORMS:
        value = [document(random) for _ in range(3)]
        yield from (msgpack.packb([form, data, 1]) for data in (json.dumps(value).encode(), msgpack.packb(value)))


@functools.cache
def _runner():
    runner = Runner(open_store(1))
    runner.frontend.scripts.time_limit_ms, runner.frontend.scripts.memory_limit_bytes = 1000, 16 << 20
    return runner


def check(data):
    form, text, number = unpack_as(data, tuple[bytes, bytes, float]) or (b"", data, 1)
    with no_logged_errors():
        reply = _runner().run([("EVAL", SCRIPT, 0, form, text, number)])
    assert b"$4\r\ndone\r\n" in reply or b"the script exceeded its" in reply, reply
