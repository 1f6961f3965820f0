"""cjson, cmsgpack, struct, bit and the rewritten standard functions, compared with those of Redis."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator

import msgpack
import pytest

from tests.support.differential import Both, Redis
from tests.support.serving import Serving

# Shows values with their types, and tables in the order of their keys.
SHOW = """
local function show(value)
    if type(value) == 'number' then return string.format('%.17g', value) end
    if type(value) == 'string' then return string.format('%q', value) end
    if type(value) ~= 'table' then return value == cjson.null and 'null' or tostring(value) end
    local items = {}
    for k, v in pairs(value) do items[#items + 1] = show(k) .. '=' .. show(v) end
    table.sort(items)
    return '{' .. table.concat(items, ',') .. '}'
end
local function all(...)
    local found = {}
    for a, b in string.gmatch(...) do found[#found + 1] = {a, b} end
    return found
end
local function nested(depth) local t = {} for i = 2, depth do t = {t} end return t end
local function changed(change, ...) local t = {3, 1, 2} return {change(t, ...)}, t end
"""

CJSON = r"""
cjson.encode({1, 'a', true, false, cjson.null, {}, {a={1.5}}})
cjson.encode('"\\/\b\f\n\r\t\0\1\127\255')
cjson.encode({0, -0.0, 1e14, 99999999999999, 1e15, 0.1, 1/3, -2^53, 1e300, 1700000000123})
cjson.encode(nil), cjson.encode({[1]=1, [4]=4}), cjson.encode({[10]=1}), cjson.encode({[0]=1}), cjson.encode({[1.5]=1})
cjson.encode({[11]=1})
cjson.encode({[true]=1})
cjson.encode(1/0)
cjson.encode({0/0})
cjson.encode(type)
cjson.encode()
cjson.encode(1, 2)
#cjson.encode(nested(1000))
cjson.encode(nested(1001))
#cjson.decode(('['):rep(1000) .. (']'):rep(1000))
cjson.decode(('['):rep(1001))
cjson.decode({})
cjson.decode(12), cjson._NAME, cjson._VERSION, type(cjson.null)
cjson.encode_sparse_array()
cjson.encode_max_depth(), cjson.decode_max_depth(), cjson.encode_number_precision(), cjson.encode_keep_buffer()
cjson.encode_invalid_numbers(), cjson.decode_invalid_numbers()
c.encode_sparse_array(true, 3), c.encode({[50]=1})
c.encode_sparse_array('off', 0), #c.encode({[50]=1})
c.encode_max_depth(1), c.encode({{}})
c.decode_max_depth(1), c.decode('[{}]')
c.encode_number_precision(3), c.encode({3.14159, 12345})
c.encode_number_precision(15)
c.encode_max_depth(1, 2)
c.encode_keep_buffer('maybe')
c.encode_invalid_numbers('null'), c.encode({1/0})
c.encode_invalid_numbers(true), c.encode({1/0, -1/0})
c.decode_invalid_numbers(false), c.decode('0x10')
c.decode_invalid_numbers(false), c.decode('+1')
"""

CMSGPACK = r"""
cmsgpack.pack(0, 127, 128, 255, 256, 65535, 65536, 2^32 - 1, 2^32, 2^62, 2^63, 2^70)
cmsgpack.pack(-1, -32, -33, -128, -129, -32768, -32769, -2^31, -2^31 - 1, -2^63)
cmsgpack.pack(0.5, 0.1, 1/0, -1/0, true, false, nil, type, cjson.null)
cmsgpack.pack('', ('x'):rep(31), ('x'):rep(32), ('x'):rep(255), ('x'):rep(256))
cmsgpack.pack(('x'):rep(65536)):sub(1, 6)
cmsgpack.pack({}, {1, {2}}, {a=1}, {[2]=1}, {[0]=1}, {('x'):rep(16):byte(1, -1)}, nested(20))
cmsgpack.pack()
cmsgpack.unpack('')
cmsgpack.unpack('\1\2\192\3')
cmsgpack.unpack('\147\1\192\3')
cmsgpack.unpack('\129\192\1')
cmsgpack.unpack('\221\255\255\255\255')
cmsgpack.unpack('\196\1x')
cmsgpack.unpack_one('\1\2\3')
cmsgpack.unpack_one('\1\2\3', 2)
cmsgpack.unpack_one('\1\2\3', 4)
cmsgpack.unpack_limit('\1\2\3', 2)
cmsgpack.unpack_limit('\1\2\3', 5, 1)
cmsgpack.unpack_limit('\1\2\3', 0, 1)
cmsgpack.unpack_limit('\1\2\3', 0, 0)
cmsgpack._NAME, cmsgpack._VERSION
"""

STRUCT = r"""
struct.pack('bBhHiIlLT', -1, 255, -2, 65535, -3, 2^32 - 1, -4, 2^63, 5)
struct.pack('>i3 I2 <i3 x f d >f d', -2, 70000, 1, 0.5, 0.1, 0.5, 0.1)
struct.pack('s c2 c0 c', 'ab', 'cde', 'fg', 'h'), struct.pack('!bd !4 bi !2 bl', 1, 2, 3, 4, 5, 6), struct.pack('')
struct.pack('i16 >i16', -1, 258)
struct.pack('c3', 'a')
struct.pack('i')
struct.pack('i33', 1)
struct.pack('i99999999999', 1)
struct.pack('!3i', 1)
struct.pack('q', 1)
struct.unpack('bBhHiIlL', ('\254'):rep(30))
struct.unpack('>i3 x f d', '\255\0\1.\63\0\0\0\64\1\0\0\0\0\0\0')
struct.unpack('Bc0 s c2', '\2abcd\0ef')
struct.unpack('!bi', '\1...\2\0\0\0')
struct.unpack('b', 'abc', 3)
struct.unpack('b', 'abc', 4)
struct.unpack('b', 'abc', 0)
struct.unpack('c0', 'abc')
struct.unpack('Bc0', '\9abc')
struct.unpack('s', 'abc')
struct.size('!bdh'), struct.size('bdh c5 x')
struct.size('s')
struct.size('c0')
"""

BIT = r"""
bit.tobit(2^32 + 5), bit.tobit(2^31), bit.tobit(-1), bit.tobit(2.5), bit.tobit(3.5), bit.tobit('7')
bit.tobit(-2^40 - 3)
bit.bnot(0), bit.band(15, 6, 12), bit.bor(1, 2, 2^31), bit.bxor(5, 3), bit.band(7)
bit.lshift(1, 31), bit.lshift(1, 33), bit.rshift(-1, 4), bit.arshift(-256, 4), bit.lshift(1, -1)
bit.rol(0x12345678, 12), bit.ror(0x12345678, 12), bit.rol(5, 0), bit.ror(5, 32), bit.bswap(0x12345678)
bit.tohex(255), bit.tohex(-1, -4), bit.tohex(0x1234, 2), bit.tohex(1, 20), bit.tohex(1, 0)
bit.band()
bit.lshift(1, 'x')
"""

STANDARD = r"""
('abc'):find('b', -10), ('abc'):find('', 10), ('abc'):find('c', -1), ('a.c'):find('.', 1, true), ('a\0b'):find('\0b')
('key=value'):find('(%w+)=()'), ('f(a(b))c'):match('%b()'), ('THE (quick) fox'):find('%f[%a]%a+', 2)
('hello world'):gsub('(o)(%s?)', '%2%1%0%%%x'), ('abc'):gsub('', '-'), ('abc'):gsub('.', {a=1, b=false}, 2)
('abc'):gsub('.', string.upper), ('abc'):gsub('^.', 5), ('abc'):gsub('()', '%1'), ('abc'):gsub('b', '%')
#(('ab'):rep(20000)):gsub('a', function(c) return c:rep(3) end)
('abc'):gsub('.', '%2')
('abc'):gsub('.', {a={}})
('abc'):gsub('.')
('a'):rep(40):match(('(a)'):rep(33))
all('a=1, b=2', '(%w)=(%w)'), all('abc', ''), all('^a', '^a'), string.gfind('x', '.')()
('ab'):rep(3), ('x'):rep(0), ('x'):rep(-1), (''):rep(100)
unpack({1, 2, 3}, 2), unpack({1, 2}, -1, 3)
unpack({}, 1, 1e6)
unpack(1)
changed(table.insert, 9)
changed(table.insert, 2, 9)
changed(table.insert, 7, 9)
changed(table.insert, -1, 9)
changed(table.insert)
changed(table.remove)
changed(table.remove, 1)
changed(table.remove, 9)
changed(table.sort)
changed(table.sort, function(a, b) return a > b end)
changed(table.sort, 1)
changed(table.foreachi, math.max)
table.sort({1, 'a'})
table.getn({1, 2}), table.maxn({[5]=1}), table.concat({1, 2}, '-'), math.mod(7, 4), math.pow(2, 3)
math.randomseed(42), math.random(), math.random(100), math.random(-5, 5)
math.random(0)
math.random(2, 1)
math.random(1, 2, 3)
collectgarbage(), type(collectgarbage('count')), type(gcinfo())
"""


@pytest.fixture
def pair(reference: Redis, shared_host: Serving) -> Iterator[Both]:
    with Both(shared_host, reference, 2) as both:
        yield both


def evaluating(expression: str) -> str:
    return f"{SHOW} local c = cjson.new() return show({{pcall(function() return {expression} end)}})"


def damaged(draw: random.Random, data: bytes, alphabet: bytes) -> bytes:
    at = draw.randrange(len(data))
    return data[:at] + bytes(draw.choices(alphabet, k=draw.randint(0, 1))) + data[at + draw.choice([0, 1, 999]) :]


def document(draw: random.Random, depth: int = 0) -> object:
    scalars = [None, True, False, "", 'a"\n/', "\xe9\u20ac\U0001f600", draw.random(), draw.randint(-300, 300)]
    kind = draw.randrange(4) if depth < 3 else 0
    if kind < 2:
        return draw.choice([*scalars, draw.randint(-(2**40), 2**40), draw.randint(-70000, 70000)])
    items = [document(draw, depth + 1) for _ in range(draw.randrange(4))]
    return items if kind == 2 else {f"k{index}": item for index, item in enumerate(items)}


@pytest.mark.parametrize(
    "expressions", [CJSON, CMSGPACK, STRUCT, BIT, STANDARD], ids=["cjson", "cmsgpack", "struct", "bit", "standard"]
)
def test_expressions(pair: Both, expressions: str) -> None:
    pair.run(("eval", evaluating(line), 0) for line in expressions.strip().splitlines())


def test_json_documents(pair: Both) -> None:
    draw = random.Random(1)
    texts = [json.dumps(document(draw)).encode() for _ in range(150)]
    texts += [damaged(draw, text, b'{}[]:,"\\u0-+exn \0') for text in texts * 2]
    texts += [b"", b"inf", b"-Infinity", b"0x1F", b"+1", b"01", b"1.", b"-", b'"\\udc00"', b'"\\ud800x"', b'"\\u0000"']
    script = evaluating("cjson.decode(ARGV[1]), #cjson.encode(cjson.decode(ARGV[1]))")
    pair.run(("eval", script, 0, text) for text in texts)


def test_msgpack_documents(pair: Both) -> None:
    draw = random.Random(2)
    packed = [msgpack.packb(document(draw)) for _ in range(150)]
    script = evaluating("cmsgpack.unpack(ARGV[1]), #cmsgpack.pack(cmsgpack.unpack(ARGV[1]))")
    pair.run(("eval", script, 0, data) for data in packed + [damaged(draw, data, bytes(range(256))) for data in packed])


@pytest.mark.slow
def test_patterns(pair: Both) -> None:
    draw = random.Random(3)
    items = (
        "a a b . . %a %d %s %W %p %u %l %x %c %z %. [ab] [^a] [a-c] [%d-] []] [a-] %bab %f[a] %f[%z] %1 () (a*) (.-)"
    )
    pieces = [*items.split(), *"**++--??()^$", "[", "%", "%f", "%b"]
    calls = ["ARGV[1]:find(ARGV[2])", "ARGV[1]:match(ARGV[2], 2)", "all(ARGV[1], ARGV[2])"]
    scripts = [evaluating(call) for call in (*calls, "ARGV[1]:gsub(ARGV[2], '<%1>')")]
    pair.run(
        (
            "eval",
            draw.choice(scripts),
            0,
            "".join(draw.choices("aaabbc1 .A]-\0", k=draw.randrange(10))),
            "".join(draw.choices(pieces, k=draw.randrange(5))),
        )
        for _ in range(1000)
    )


def test_cjson_options_end_with_the_script(pair: Both) -> None:
    assert pair.ours.ask("eval", "cjson.encode_number_precision(2) return cjson.encode(1.25)", 0) == b"$3\r\n1.2\r\n"
    assert pair.ours.ask("eval", "return cjson.encode(1.25)", 0) == b"$4\r\n1.25\r\n"
