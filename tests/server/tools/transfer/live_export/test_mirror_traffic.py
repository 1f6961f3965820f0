"""A live export sends about what has changed, and replaces a key in one step."""

import json
import random

import pytest

from everwrite.server.commands.types.json import export as json_export
from everwrite.server.commands.types.streams import export as stream_export
from everwrite.server.commands.types.streams.export import StreamEdit, read_stream_state
from everwrite.server.tools.transfer.live_export import mirror
from everwrite.server.tools.transfer.live_export.mirror_target import MirrorTarget
from everwrite.server.tools.transfer.live_export.target_watch import TargetWatch
from tests.server.commands.auth.conftest import running
from tests.server.tools.transfer.live_export import test_mirror
from tests.server.tools.transfer.live_export.test_mirror import Export, damage
from tests.server.tools.transfer.samples import LATER, run
from tests.support import eventually
from tests.support.compiled import patch_compiled
from tests.support.differential import decode, random_commands
from tests.support.sampling import seeds

pytestmark = pytest.mark.slow
node, redis, pair = test_mirror.node, test_mirror.redis, test_mirror.pair

POOLS = {
    "KEY": ["a", "b"],
    "AT": [0, 7, 200, 5000, 9001],
    "WORD": ["x", "y" * 9, "z" * 2000],
    "TIME": [LATER, LATER + 9000],
}
EDITS = """setrange KEY AT WORD / append KEY WORD / setbit KEY AT 0|1 / bitfield KEY incrby u16 AT 77 / persist KEY
    pexpireat KEY TIME / setrange KEY AT WORD / append KEY WORD / set KEY WORD / del b / getex KEY pxat TIME"""


def received(pair):
    info = decode(pair.theirs.ask("info", "stats"))
    return int(info.partition(b"total_net_input_bytes:")[2].split()[0])


@pytest.mark.parametrize(
    "change",
    ["setbit text 800003 1", "append text x", "setrange text 500 x", f"pexpireat text {LATER}", "pfadd sketch {}"],
)
def test_a_small_change_of_a_large_string_is_small(pair, change):
    run(pair.ours, [["set", "text", "t" * 200_000], ["pfadd", "sketch", *range(3000)]])
    with pair.stepping() as catch_up:
        catch_up("pfadd sketch " + " ".join(map(str, range(3000, 3020))))
        pair.compare("pfcount", "sketch")
        damage(pair.theirs, [])
        before = received(pair)
        catch_up(change.format(" ".join(map(str, range(4000, 4010)))))
        assert received(pair) - before < 5000
    pair.finish()


def test_a_folded_bitmap_is_not_sent_again(pair):
    def is_folded():
        return store.why(b"bits")["rule"].startswith("lww")

    store = pair.host.node.store
    run(pair.ours, [["set", "bits", "\0" * 50_000]])
    with pair.stepping() as catch_up:
        before = received(pair)
        catch_up(" / ".join(f"setbit bits {number * 64} 1" for number in range(200)))
        eventually(lambda: pair.ours.ask("bitcount", "bits") and is_folded())
        catch_up()
        assert received(pair) - before < 25_000
    pair.finish()


@pytest.fixture(scope="module")
def json_target(tmp_path_factory):
    """A second node, in place of a Redis with a JSON module."""
    with running(tmp_path_factory.mktemp("target")) as server:
        server.port = server.node.ports["redis"]
        yield server


@pytest.fixture
def documents(node, json_target):
    with Export(node, json_target) as pair:
        pair.clear()
        yield pair


@pytest.mark.parametrize("path", ["$", "$.list"])
@pytest.mark.parametrize(
    "change",
    [
        "json.arrappend doc P 1", "json.arrinsert doc P 500 1 2", "json.arrpop doc P 0 / json.arrappend doc P 1",
        "json.arrpop doc P 700", "json.arrtrim doc P 100 900", "json.numincrby doc P[400].n 1", "json.del doc P[9].n",
        f"json.arrappend doc P[3].tags 1 / pexpireat doc {LATER}",
    ],
)  # fmt: skip
def test_a_small_change_of_a_large_array_is_small(documents, path, change):
    items = [{"n": number, "tags": ["t" * 20]} for number in range(1000)]
    run(documents.ours, [["json.set", "doc", "$", json.dumps(items if path == "$" else {"list": items})]])
    with documents.stepping() as catch_up:
        before = received(documents)
        catch_up(change.replace("P", path))
        assert received(documents) - before < 5000
    for words in ("json.get", "doc"), ("pexpiretime", "doc"):
        assert documents.theirs.ask(*words) == documents.ours.ask(*words)


@pytest.mark.parametrize("change", ["json.arrappend doc $ 1", "json.numincrby doc $[400] 1"])
def test_an_array_that_is_evicted_before_its_edit_is_copied_again(documents, monkeypatch, change):
    def evicting(*arguments):
        monkeypatch.setattr(MirrorTarget, "commit", commit)
        documents.theirs.ask("del", "doc")
        return commit(*arguments)

    run(documents.ours, [["json.set", "doc", "$", json.dumps([*range(1000)])]])
    commit = MirrorTarget.commit
    with documents.stepping() as catch_up:
        monkeypatch.setattr(TargetWatch, "check", lambda *_, **__: None)  # an eviction is no client's write
        monkeypatch.setattr(MirrorTarget, "commit", evicting)
        catch_up(change)
        assert documents.report.problems == []
    assert documents.theirs.ask("json.get", "doc") == documents.ours.ask("json.get", "doc")


def test_an_array_is_written_whole_if_the_target_refuses_its_edits(documents, monkeypatch):
    monkeypatch.setattr(json_export, "_edit_array", lambda key, *_: iter([(b"JSON.ARRAPPEND", key, b"$", b"{")]))
    run(documents.ours, [["json.set", "doc", "$", json.dumps([*range(1000)])]])
    with documents.stepping() as catch_up:
        catch_up("json.arrappend doc $ 1")
        assert documents.report.problems == []
    assert documents.theirs.ask("json.get", "doc") == documents.ours.ask("json.get", "doc")


@pytest.mark.parametrize("seed", seeds(20, 1))
def test_random_edits_of_arrays_arrive(documents, monkeypatch, seed):
    def value(depth):
        match draw.randrange(6 if depth else 4):
            case 4:
                return [value(depth - 1) for _ in range(draw.randrange(9))]
            case 5:
                return {draw.choice(["a", "b", "c/d", "", '"']): value(depth - 1) for _ in range(3)}
        return draw.choice([1, 1.0, True, None, "x" * 200, "y" * 300, draw.randrange(9)])

    def edited(old):
        if isinstance(old, dict):
            return {name: edited(each) for name, each in old.items() if draw.random() > 0.1}
        if not isinstance(old, list):
            return old if draw.random() > 0.1 else value(2)
        new = [edited(each) for each in old if draw.random() > 0.1]
        at = draw.randrange(len(new) + 1)
        return [*new[:at], *(value(2) for _ in range(draw.randrange(4))), *new[at:]]

    monkeypatch.setattr(json_export, "COMPARED_BYTES_MIN", 0)
    draw, items = random.Random(seed), []
    run(documents.ours, [["json.set", "doc", "$", "{}"]])
    with documents.stepping() as catch_up:
        for _ in range(60):
            text = json.dumps(items := edited(items))
            run(documents.ours, [["json.set", "doc", "$.list", text], ["json.set", "root", "$", text]])
            catch_up()
            for key, path in ("doc", "$.list"), ("root", "$"):
                copy = json.loads(decode(documents.theirs.ask("json.get", key, path)))
                assert json.dumps(copy, sort_keys=True) == json.dumps([items], sort_keys=True)
        assert (documents.report.recopied, documents.report.problems) == (0, [])


@pytest.mark.parametrize("seed", seeds(40, 2))
def test_random_edits_of_strings_arrive(pair, monkeypatch, seed):
    draw = random.Random(seed)
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", draw.choice([100, 1 << 18]))
    monkeypatch.setattr(mirror, "BACKLOG_BYTES_MAX", draw.choice([0, 1 << 20]))
    for _ in range(2):
        with pair.stepping() as catch_up:
            for _ in range(15):
                run(pair.ours, random_commands(draw.random(), EDITS, POOLS, draw.choice([1, 8])))
                catch_up()
                pair.run("mget a b / pexpiretime a / pexpiretime b")


def test_a_string_that_expired_in_the_target_returns_whole(pair):
    run(pair.ours, [["set", "text", "t" * 9000, "pxat", LATER]])
    with pair.stepping() as catch_up:
        catch_up("append text x")
        damage(pair.theirs, [["del", "text"]])
        catch_up(f"append text y / pexpireat text {LATER + 9000}")
    pair.finish()


@pytest.mark.parametrize("seed", seeds(20, 1))
def test_late_entries_are_inserted_by_writing_the_end_of_the_stream_again(pair, seed, monkeypatch):
    def ask(commands):
        return [decode(pair.theirs.ask(*words)) for words in commands]

    def edit_of(number):
        return StreamEdit(
            b"log", {b"\1" + number.to_bytes(8) + bytes(16): [b"f", b"%d" % number]}, read_stream_state(b"log", ask)
        )

    run(pair.theirs, [["xadd", "log", "1-0", "f", 1], ["xgroup", "create", "log", "g", 0]])
    draw, delivered = random.Random(seed), 0
    for number in sorted(range(2, 300), key=lambda each: each + draw.randrange(20)):
        edit = edit_of(number)
        assert edit.prepare(ask, may_rewind=True)
        commands = [*edit.commands(None, creates=False)]
        assert len(commands) < 25
        run(pair.theirs, commands)
        if number % 50 == 0:
            delivered += len(decode(pair.theirs.ask("xreadgroup", "group", "g", "c", "streams", "log", ">"))[0][1])
    run(
        pair.theirs,
        [["config", "set", "sanitize-dump-payload", "yes"], ["restore", "copy", 0, *ask([("dump", "log")])]],
    )
    wanted = [[b"%d-0" % each, [b"f", b"%d" % each]] for each in range(1, 300)]
    assert ask([("xrange", "copy", "-", "+"), ("xrevrange", "log", "+", "-")]) == [wanted, wanted[::-1]]
    assert ask([("xrange", "log", each, each) for each in range(1, 300)]) == [[each] for each in wanted]
    assert ask([("xpending", "log", "g")])[0][0] == delivered
    run(pair.theirs, [["xdel", "log", "5-0"]])
    monkeypatch.setattr(stream_export, "REWOUND_ENTRIES_MAX", 100)
    assert not edit_of(5).prepare(ask, may_rewind=True)


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("name", ["key", "a{b}c", "a}b"])
def test_a_key_that_is_copied_again_replaces_the_old_one_at_once(pair, monkeypatch, crashes, name):
    def step():
        is_done = pair.mirror.advance()
        lengths.append(decode(pair.theirs.ask("llen", name)))
        return is_done

    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", 500)
    monkeypatch.setattr(mirror, "BACKLOG_BYTES_MAX", 0)
    run(pair.ours, [["select", 1], ["rpush", name, *range(500)]])
    run(pair.theirs, [["select", 1]])
    lengths = []
    with pair.stepping():
        pass
    with pair.stepping():
        run(pair.ours, [["rpush", name, "new"]])
        while not step() and not (crashes and pair.mirror.position.staged):
            pass
    with pair.stepping():
        step()
    assert ({*lengths}, len(lengths) > 1, pair.theirs.ask("dbsize")) == ({500, 501}, True, b":1\r\n")
    pair.finish()
