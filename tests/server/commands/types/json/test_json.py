"""The JSON commands. The expected replies follow RedisJSON's documentation and the tests of redis-py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import redis

from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.types.json.json_text import DEPTH_MAX, TEXT_BYTES_MAX, VALUES_MAX
from tests.support.differential import Error, commands_of, decode
from tests.support.regions import Region, regions

DOCUMENT = b'{"n":1,"s":"ab","t":true,"a":[1,2.5,"x"],"o":{"n":2.5,"a":[],"z":null}}'

# Each script begins with DOCUMENT in "k". A line is a command, its reply as Python or the start of its error, and
# its reply in RESP3 if that differs.
SCRIPTS = {
    "get": r"""
        json.get k $..n => b'[1,2.5]'
        json.get k .o.n => b'2.5'
        json.get k $.no => b'[]'
        json.get k .no => ERR Path '.no' does not exist
        json.get none $ => None
        json.get k .n s => b'{".n":1,"s":"ab"}'
        json.get k .n $.s => b'{".n":[1],"$.s":["ab"]}'
        json.get k INDENT _ NEWLINE | SPACE ~ NOESCAPE $.o => b'[|_{|__"n":~2.5,|__"a":~[],|__"z":~null|_}|]'
        json.get k INDENT => ERR syntax error
        set text 1 => b'OK'
        json.get text => WRONGTYPE
        json.set text $ 1 => WRONGTYPE
        get k => WRONGTYPE
        json.mget k none text $.n => [b'[1]', None, None]
        json.mget k k .no => [None, None]
        json.type k $.a[*] => [b'integer', b'number', b'string'] => [[b'integer', b'number', b'string']]
        json.type k $.o.* => [b'number', b'array', b'null'] => [[b'number', b'array', b'null']]
        json.type k .o.n => b'number' => [b'number']
        json.type none => None => [None]
        json.resp k .o => [b'{', b'n', b'2.5', b'a', [b'['], b'z', None] => [b'{', b'n', 2.5, b'a', [b'['], b'z', None]
        json.resp k $.t => [b'true']
        json.objkeys k => [b'n', b's', b't', b'a', b'o']
        json.objkeys k "$['n','o']" => [None, [b'n', b'a', b'z']]
        json.objlen k $.o => [3]
        json.objlen k .n => ERR Path '.n' does not exist or not an object
        json.objlen none => None
        json.debug memory k $.s => [84]
        json.debug memory none => 0
    """,
    "set": r"""
        json.set k $.n 2 NX => None
        json.set k $.new 2 XX => None
        json.set k $.new '{"b":1,"a":2}' NX => b'OK'
        json.set k $..n '"2"' => b'OK'
        json.set k .a[-1] 1e2 XX => b'OK'
        json.set k $.no.deeper 1 => None
        json.set k $.a[3] 1 => ERR array index out of range
        json.set k $..no 1 => ERR wrong static path
        json.set k $.t 0 => b'OK'
        json.set k $ 1 NX XX => ERR syntax error
        json.set none $.a 1 => ERR new objects must be created at the root
        json.get k => b'{"n":"2","s":"ab","t":0,"a":[1,2.5,100.0],"o":{"n":"2","a":[],"z":null},"new":{"b":1,"a":2}}'
        json.merge k $ '{"n":null,"a":[null],"o":{"n":null,"a":{"x":null,"y":1}},"new":7,"t":null}' => b'OK'
        json.get k => b'{"s":"ab","a":[null],"o":{"a":{"y":1},"z":null},"new":7}'
        json.mset k $ 1 other $ {} other $.a 2 => ERR new objects must be created at the root
        json.mset k $ 1 other $ 0 other $ {} => b'OK'
        json.mset other $ {} other $.a 2 => b'OK'
        json.mset k $ 2 none $.a 1 => ERR new objects must be created at the root
        json.mset k $ 2 other $.no.deeper 1 => ERR Path '$.no.deeper' cannot be created
        json.mset k $ 2 other => ERR wrong number of arguments
        json.mget k other . => [b'1', b'{"a":2}']
        json.set k $ '["\u00e9\n",18446744073709551615,-0.0,{"a":1,"a":2}]' => b'OK'
        json.get k => '["\u00e9\\n",18446744073709551615,-0.0,{"a":2}]'.encode()
    """,
    "remove": """
        json.clear k $.* => 3
        json.clear k $.* => 0
        json.get k => b'{"n":0,"s":"ab","t":true,"a":[],"o":{}}'
        json.del k "$['n','s','n','no']" => 2
        json.forget k .t => 1
        json.del k $..* => 2
        exists k => 0
        json.set k $ [[1],2] => b'OK'
        json.del k $[0][0] => 1
        json.del k $[-9] => 1
        json.arrpop k => b'2'
        json.del k $[0] => 0
        json.get k => b'[]'
        json.del k => 1
        json.del k => 0
        exists k => 0
        json.clear k => ERR could not perform this operation on a key that doesn't exist
    """,
    "format": """
        json.get k FORMAT STRING .n => ERR FORMAT argument is not supported on RESP2 => b'1'
        json.get k FORMAT EXPAND .t $.no $.o => ERR FORMAT => [[True], [], [{b'n': 2.5, b'a': [], b'z': None}]]
        json.get k FORMAT EXPAND1 $.a[*] .a => ERR FORMAT => [[1, 2.5, b'"x"'], [b'[1,2.5,"x"]']]
        json.get k .s FORMAT EXPAND => b'"ab"' => [[b'ab']]
        json.get k format n => ERR Path 'format' does not exist
    """,
    "overlapping matches": """
        json.numincrby k $.a[0,1,0] 1 => b'[2,3.5,3]' => [2, 3.5, 3]
        json.nummultby k $.a[0,-3] 2 => b'[6,12]' => [6, 12]
        json.toggle k "$['t','t']" => [0, 1]
        json.strappend k "$['s','s']" '"c"' => [3, 4]
        json.arrpop k "$['a','a']" => [b'"x"', b'3.5']
        json.mset k $.n 7 k $.o.n 1 k "$..[?(@==1)]" 9 => b'OK'
        json.get k $..n => b'[9,1]'
        json.set k $ '{"a":{"a":{"a":1},"l":[{"a":{}}]}}' => b'OK'
        json.merge k $..a '{"b":1}' => b'OK'
        json.get k => b'{"a":{"a":{"a":{"b":1},"b":1},"l":[{"a":{"b":1}}],"b":1}}'
        json.merge k $..a null => b'OK'
        json.merge k $.new null => b'OK'
        json.get k => b'{"a":null,"new":null}'
    """,
    "scalars": """
        json.numincrby k $..n 2 => b'[3,4.5]' => [3, 4.5]
        json.numincrby k .o.n 0.5 => b'5.0' => [5.0]
        json.nummultby k $.a[*] 2 => b'[2,5.0,null]' => [2, 5.0, None]
        json.numincrby k .n 9223372036854775807 => ERR the result is not
        json.nummultby k .o.n 1e308 => ERR the result is not
        json.numincrby k .n '"1"' => ERR the operand is not a number
        json.set k $.n 0.1 => b'OK'
        json.numincrby k .n 0.2 => b'0.30000000000000004' => [0.30000000000000004]
        json.numincrby k .n 1e300 => b'1e300' => [1e300]
        json.toggle k "$['t','s']" => [0, None]
        json.toggle k .t => b'true'
        json.strappend k "$['s','t']" '"cd"' => [4, None]
        json.strappend k .s 1 => ERR the value to append is not a JSON string
        json.strlen k .s => 4
        json.strlen k .t => ERR Path '.t' does not exist or not a string
        json.set k . '"a"' => b'OK'
        json.strappend k '"b"' => 2
    """,
    "arrays": """
        json.arrappend k $..a 1.0 [2] => [5, 2]
        json.arrinsert k .a -1 null 0 => 7
        json.arrinsert k $..a 3 0 => ERR index out of bounds
        json.get k $..a => b'[[1,2.5,"x",1.0,null,0,[2]],[1.0,[2]]]'
        json.arrindex k $..a 1 => [0, -1]
        json.arrindex k $..a 1.0 => [3, 0]
        json.arrindex k .a [2] 1 -1 => -1
        json.arrindex k .a [2] -2 => 6
        json.arrlen k $.* => [None, None, None, 7, None]
        json.arrpop k $..a => [b'[2]', b'[2]']
        json.arrpop k .a -99 => b'1'
        json.arrpop k .a x => ERR value is not an integer
        json.arrtrim k $..a 1 2 => [2, 0]
        json.arrpop k .o.a => None
        json.get k .a => b'["x",1.0]'
        json.arrappend k .n 1 => ERR Path '.n' does not exist or not an array
    """,
    "keys": """
        type k => b'ReJSON-RL'
        scan 0 type ReJSON-RL => [b'0', [b'k']]
        pexpireat k 9000000000000 => 1
        json.set k $ [1] => b'OK'
        copy k copy db 3 => 1
        rename k moved => b'OK'
        pexpiretime moved => 9000000000000
        select 3 => b'OK'
        json.mget copy k $[0] => [b'[1]', None]
        pexpireat copy 1 => 1
        json.set copy $ [] NX => b'OK'
        ttl copy => -1
    """,
    "groups": """
        multi => b'OK'
        json.arrappend k .a 4 => b'QUEUED'
        json.mset k $.n 5 k $.a[9] 1 => b'QUEUED'
        json.get k .n .a => b'QUEUED'
        exec => [4, b'ERR array index out of range', b'{".n":1,".a":[1,2.5,"x",4]}']
        eval "redis.call('json.set', KEYS[1], '$.n', 7) return redis.call('json.get', KEYS[1], '.n')" 1 k => b'7'
        eval_ro "return redis.call('json.del', KEYS[1])" 1 k => ERR Write commands are not allowed
    """,
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Region]:
    with regions(tmp_path_factory.mktemp("json"), 1) as (region,):
        yield region


@pytest.fixture
def client(server: Region) -> Iterator[Region]:
    """A new connection to a server that has DOCUMENT in "k"."""
    server.pipeline([["flushall"], ["json.set", "k", "$", DOCUMENT]])
    with server.host.connect() as peer:
        yield Region(server.host, peer)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", SCRIPTS)
def test_replies(client: Region, name: str, protocol: int) -> None:
    client("hello", protocol)
    for line in SCRIPTS[name].strip().splitlines():
        command, *replies = line.split(" => ")
        (words,), expected = commands_of(command), replies[-1 if protocol == 3 else 0]
        before, reply = client.store.digest(), client(*words)
        if expected.startswith(("ERR", "WRONGTYPE")):
            assert isinstance(reply, Error), line
            assert reply.decode().startswith(expected), line
            assert client.store.digest() == before, line
        else:
            assert repr(reply) == repr(eval(expected)), line


def test_the_scripts_use_every_command() -> None:
    used = {word for script in SCRIPTS.values() for word in script.split()}
    assert {row.name.split("|")[0] for row in TABLE if "@json" in row.categories} <= used


@pytest.mark.parametrize(
    ("text", "message"),
    [
        *[(text, "invalid JSON") for text in (b"", b"{", b"[1,]", b"1 2", b"NaN", b"01", b"'a'", b'"\xff"', b'"\n"')],
        *[(text, "invalid JSON") for text in (b"1e999", b"9" * 400, b"9" * 5000, b'"\\ud800"', b'{"\\udc00":1}')],
        (b"[" * 100_000, f"nested {DEPTH_MAX} levels"),
        (b"[" * DEPTH_MAX + b"]" * DEPTH_MAX, f"nested {DEPTH_MAX} levels"),  # with the document above it
        (b"[" + b"0," * VALUES_MAX + b"0]", f"{VALUES_MAX} values"),
        (b'{"' + b"n" * 70_000 + b'":1}', "names and array positions"),
    ],
    ids=lambda each: repr(each[:12]),
)
def test_bad_input_changes_nothing(client: Region, text: bytes, message: str) -> None:
    before = client.store.digest()
    for command in ("set k $.o", "merge k $.o", "arrappend k $..a 1", "mset k $.n 2 k $.o"):
        reply = client(*f"json.{command}".split(), text)
        assert isinstance(reply, Error)
        assert message in reply.decode()
    assert (client.store.digest(), client("json.get", "k")) == (before, DOCUMENT)


@pytest.mark.slow
def test_a_text_beyond_the_size_limit_is_refused(client: Region) -> None:
    assert client("json.set", "k", "$", b" " * TEXT_BYTES_MAX + b"1") == b"ERR a JSON text may have 32 MiB"


def test_the_values_of_all_arguments_count(client: Region) -> None:
    half = b"[" + b"0," * (VALUES_MAX // 2) + b"x]"  # refused before it is parsed
    assert client("json.arrappend", "k", "$.a", half, half) == b"ERR a JSON document may have 1000000 values"


def test_the_deepest_document_can_be_used(client: Region) -> None:
    text = b'{"a":' * DEPTH_MAX + b"1" + b"}" * DEPTH_MAX
    client.pipeline([["json.set", "k", "$", text], ["json.merge", "k", "$", text], ["json.resp", "k"]])
    assert client("json.numincrby", "k", ".a" * DEPTH_MAX, 1) == b"2"
    assert client("json.get", "k", "SPACE", " ") == text.replace(b"1", b"2").replace(b":", b": ")


def test_only_a_change_aborts_a_watch_and_invalidates(client: Region, server: Region) -> None:
    client.run("hello 3 / client tracking on / watch k / json.get k $.n")
    server.run("json.set k $.n 5 NX / json.del k $.no / json.get k")
    assert client.run("multi / ping / exec / watch k")[2] == [b"PONG"]
    server.run("json.numincrby k $.n 1")
    assert decode(client.peer.reply()) == [b"invalidate", [b"k"]]
    assert client.run("multi / ping / exec")[2] is None


def test_keyspace_notifications(client: Region, server: Region) -> None:
    client("psubscribe", "__keyevent*")
    server.run("""
        config set notify-keyspace-events Edn / json.set k $.n 5 NX / json.arrappend k $.a 1 / json.del k $.no
        json.mset k $.n 1 new $ 1 / json.forget new / config set notify-keyspace-events "" / publish __keyevent:end 1
    """)
    events = [decode(client.peer.reply())[2:] for _ in range(6)]
    assert [b"%s %s" % (channel.split(b":")[1], key) for channel, key in events] == [
        *(b"json.arrappend k", b"json.mset k", b"new new", b"json.mset new", b"json.del new", b"end 1")
    ]


def test_acl_category_and_keys(client: Region) -> None:
    client.run("acl setuser reader on nopass ~k +@json -@write")
    try:
        assert client("acl", "dryrun", "reader", "json.mget", "k", "k", "$") == b"OK"
        for denied in ("json.mget k other $", "json.set k $ 1", "json.debug memory other", "get k"):
            assert b"no permissions" in client("acl", "dryrun", "reader", *denied.split())
    finally:
        client("acl", "deluser", "reader")


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(client: Region, protocol: int) -> None:
    with redis.Redis("127.0.0.1", client.host.port, protocol=protocol) as connection:
        documents = connection.json()
        assert documents.set("user", "$", {"name": "Ada", "visits": 0, "tags": []})
        pipeline = documents.pipeline()
        assert pipeline.numincrby("user", "$.visits", 2).arrappend("user", ".tags", "a", {}).execute() == [[2], 2]
        assert documents.mget(["user", "none"], ".") == [{"name": "Ada", "visits": 2, "tags": ["a", {}]}, None]
