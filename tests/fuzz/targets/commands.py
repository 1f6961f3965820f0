"""Command arguments: an input is a pipeline of inline commands for a new node that has a key of each type.

Replies must be well-formed, nothing may be logged as an error, and the store must pass verification afterwards. The
seeds are the commands of the server's tests.
"""

import ast
import functools
import shlex

import hiredis
import trio
import trio.testing

from everwrite.errors import ProtocolError
from everwrite.server.commands.handlers.command_table import TABLE, row_of
from everwrite.server.commands.resp.resp import RespParser
from tests.fuzz.harness import no_logged_errors, scratch_directory
from tests.support import ROOT
from tests.support.serving import request, serving

# These end the process, wait for a time that they name, or need more of a node than `serving` has.
SKIPPED = {"shutdown", "debug", "ew.admin", "ew.fresh", "ew.cache"}
NUMBERS = "0 -1 1.5 1e308 nan inf -inf 2147483648 4294967296 9223372036854775807 -9223372036854775808 (1 [a 1-1 ''"
DATA = b"""set k text
set n 10
hset h a 1 b x
hexpire h 100 fields 1 a
sadd s a b c
zadd z 1 a 2 b 3 c
rpush l a b c
pfadd p a b
bf.madd filter a b
xadd x 1-1 a b
xgroup create x g 0
xreadgroup group g c streams x >
json.set j $ '{"a":[1,"b"]}'
"""
KEYS = b"k n h s z l p x j".split()
SEED_COMMANDS = 40
REPLY_BYTES_MAX = 1 << 20
WORDS = [
    *(b"\n%s " % row.name.replace("|", " ").encode() for row in TABLE),
    *(b" %s" % word.encode() for word in NUMBERS.split()),
]


@functools.cache
def tested_commands():
    """The commands that the server's tests spell out, as lines of a script or as constant arguments."""
    commands = []
    for path in sorted((ROOT / "tests" / "server").rglob("test_*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            match node:
                case ast.Constant(value=str(text)):
                    commands += _commands_in(text)
                case ast.Call(func=ast.Attribute(attr="ask"), args=words):
                    if all(isinstance(word, ast.Constant) and type(word.value) in (str, int) for word in words):
                        commands += _commands_in(shlex.join(str(word.value) for word in words))
    return [command.encode() for command in dict.fromkeys(commands) if len(command) < 1000]


@functools.cache
def _known_commands():
    return [f"{row.name.replace('|', ' ')} k 1 2".encode() for row in TABLE] + tested_commands()


def seeds():
    commands = _known_commands()
    return [b"\n".join(commands[at : at + SEED_COMMANDS]) for at in range(0, len(commands), SEED_COMMANDS)]


def mutate(data, random, mutate_bytes):
    """Change a word in many commands at once, because starting a node costs more than running them."""
    lines = data.split(b"\n")
    for at in random.sample(range(len(lines)), random.randint(1, len(lines))):
        words = (lines[at] if random.random() < 0.8 else random.choice(_known_commands())).split(b" ")
        place = random.randint(1, max(len(words) - 1, 1))
        choices = [
            *[[random.choice(NUMBERS.split()).encode()]] * 3,
            [random.choice(KEYS)],
            [random.choice(random.choice(lines).split(b" "))],
            [mutate_bytes(b"".join(words[place : place + 1]))],
            words[place : place + 2] * 2,
            [],
        ]
        words[place : place + 1] = random.choice(choices)
        lines[at] = b" ".join(words)
    return b"\n".join(lines)


def _commands_in(text):
    lines = [line.strip() for line in text.replace(" / ", "\n").splitlines()]
    if text.startswith("return ") and len(lines) == 1:
        return ['eval "{}" 1 k 1'.format(text.replace("\\", "\\\\").replace('"', '\\"'))]
    return [line for line in lines if " " in line and line.isprintable() and row_of(line.encode().split())]


def _requests(data):
    for line in data.split(b"\n"):
        try:
            commands = RespParser().feed(line + b"\n")
        except ProtocolError:
            continue
        yield from (request(*words) for words in commands if words[0].lower().decode("latin-1") not in SKIPPED)


async def _read(stream):
    reader, size = hiredis.Reader(), 0
    try:
        async for chunk in stream:
            size += len(chunk)
            if size < REPLY_BYTES_MAX:
                reader.feed(chunk)
                while reader.has_data() and reader.gets(False) is not False:
                    pass
    except trio.BrokenResourceError:
        pass


async def _run(directory, data):
    async with serving(directory) as host:
        async with await trio.open_tcp_stream("127.0.0.1", host.port) as stream, trio.open_nursery() as nursery:
            await stream.send_all(b"".join(_requests(DATA + data)))
            nursery.start_soon(_read, stream)
            await trio.testing.wait_all_tasks_blocked(0.001)
            while any(host.frontend.client_control.unblock(client.id) for client in host.frontend.clients()):
                await trio.testing.wait_all_tasks_blocked(0.001)
            nursery.cancel_scope.cancel()
        report = host.store.verify()
    assert report.ok, report


def check(data):
    with no_logged_errors(), scratch_directory() as directory:
        trio.run(_run, directory, data)
