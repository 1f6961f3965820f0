"""Search indexes in imports, exports and assessments.

$EVERWRITE_TEST_SEARCH_MODULE names RediSearch's redisearch.so for the live test.
"""

import os
from types import SimpleNamespace

import pytest

from everwrite.client.replies import ErrorReply
from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.values import MODULE_NAME_LETTERS
from everwrite.server.services.backup.index_copies import IndexClient, IndexName, IndexRefused, is_equivalent
from everwrite.server.tools.assessment import assessing, findings
from everwrite.server.tools.transfer.checkpoint import Checkpoint, Position
from everwrite.server.tools.transfer.connection import Connection, pack
from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.imports.follower import Follower
from everwrite.server.tools.transfer.imports.importing import Options, import_file, import_server
from everwrite.server.tools.transfer.imports.overwrite_guard import OverwriteGuard
from everwrite.server.tools.transfer.indexes import IndexTransfer, check_aliases
from everwrite.server.tools.transfer.live_export.mirroring import export_server
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from tests.server.services.backup.conftest import serving
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS, local
from tests.support.differential import redis_server

RICH = (
    "PREFIX 2 a: b: LANGUAGE german SCORE 0.5 NOOFFSETS STOPWORDS 2 x y SCHEMA t AS T TEXT WEIGHT 2 NOSTEM SORTABLE "
    "g TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY SORTABLE n NUMERIC SORTABLE NOINDEX p GEO "
    "v VECTOR HNSW 10 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2 M 8 EF_RUNTIME 33"
)
JSON = "ON JSON STOPWORDS 0 SCHEMA $.t AS t TAG $.v AS v VECTOR FLAT 6 TYPE FLOAT64 DIM 2 DISTANCE_METRIC COSINE"


class Server(Connection):
    def __init__(self, port):
        super().__init__(local(port), print)

    def run(self, *commands, database=0):
        return [self.call(*each.encode().split(), database=database) for each in commands][-1]

    def has(self, name, definition, database=0):
        found = IndexClient(self.pipeline).describe(IndexName(database, name.encode()))
        return is_equivalent(found.arguments, definition.encode().split())


@pytest.fixture(scope="module")
def ports(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("one")) as one, serving(tmp_path_factory.mktemp("other")) as other:
        yield one.node.ports["redis"], other.node.ports["redis"]


@pytest.fixture
def source(ports):
    with Server(ports[0]) as server:
        server.run("FLUSHALL", f"FT.CREATE rich {RICH}", "HSET a:1 t hunde")
        server.run(f"FT.CREATE json {JSON}", database=2)
        yield server


@pytest.fixture
def target(ports, monkeypatch):
    for tool in "imports.importing", "live_export.mirroring":  # the nodes of one process share their run ID
        monkeypatch.setattr(f"everwrite.server.tools.transfer.{tool}.check_distinct", lambda *_, **__: None)
    with Server(ports[1]) as server:
        server.run("FLUSHALL")
        yield server


def copy(tool, source, target, **flags):
    options, report = Options(**flags), Report(print)
    options.stop.set()
    tool(getattr(source, "endpoint", source), target.endpoint, options, report)
    return report


def reasons(report):
    return [each["reason"] for each in report.problems]


both_tools = pytest.mark.parametrize("tool", [import_server, export_server])


@pytest.mark.slow
@both_tools
def test_definitions_are_copied_followed_and_verified(tool, source, target, capsys):
    report = copy(tool, source, target, follow=True)
    assert (report.ok, report.indexes) == (True, 2)
    assert target.has("rich", RICH)
    assert target.has("json", JSON, 2)
    assert "b'ef_runtime', 33" in repr(target.run("FT.INFO rich"))
    assert target.run("FT.SEARCH rich hunde NOCONTENT") == [1, b"a:1"]

    source.run("FT.DROPINDEX rich", "FT.CREATE rich SCHEMA t TAG")
    source.run("FT.DROPINDEX json", database=2)
    assert reasons(copy(tool, source, target, verify_only=True)) == ["the search index 'rich' is missing or differs"]
    assert copy(tool, source, target).ok
    assert target.has("rich", "SCHEMA t TAG")
    assert target.run("FT._LIST", database=2) == []
    assert "dropped the search index 'json' of database 2" in capsys.readouterr().out


def test_aliases_and_added_fields_are_followed(source, target):
    transfer, followed = IndexTransfer(source, [target], report := Report(print)), []

    def follow(*commands):
        source.run(*commands)
        followed[:] = transfer.copy(followed, exclusive=False, only_changes=True)
        transfer.verify()
        assert reasons(report) == []

    follow("FT.ALIASADD current rich", "FT.ALIASADD spare rich", "FT.CREATE next SCHEMA t TAG")
    target.run("CONFIG RESETSTAT")
    follow("FT.ALTER rich SCHEMA ADD colour TAG")
    assert target.has("rich", f"{RICH} colour TAG")
    assert b"ft.dropindex" not in target.run("INFO commandstats")
    follow("FT.ALIASUPDATE current next", "FT.ALIASDEL spare")
    client = IndexClient(target.pipeline)
    assert [client.resolve(IndexName(0, name)) for name in (b"current", b"spare")] == [(0, b"next"), None]
    target.run("FT.ALIASDEL current")
    transfer.verify()
    assert reasons(report) == ["the search index 'next' lacks an alias"]


@both_tools
def test_a_flush_keeps_the_indexes_of_the_target(tool, source, target):
    target.run("FT.CREATE rich SCHEMA t TAG", "FT.CREATE own SCHEMA t TAG", "SET old x")
    [reason] = reasons(copy(tool, source, target, flush=True))
    assert reason.startswith("the search index 'rich': the target keeps its own")
    assert target.has("rich", "SCHEMA t TAG")
    assert target.has("own", "SCHEMA t TAG")


@pytest.fixture
def intercept(monkeypatch):
    """Records a server's pipelines, and answers the commands that have a word of `replies` in its place."""

    def intercept(server, replies):
        sent, pipeline = [], Connection.pipeline

        def answer(self, commands, database=None):
            if self.endpoint.port != server.endpoint.port:
                return pipeline(self, commands, database)
            sent.append(commands)
            canned = [next((replies[word] for word in each if word in replies), None) for each in commands]
            real = iter(pipeline(self, [each for each in commands if replies.keys().isdisjoint(each)], database))
            return [each or next(real) for each in canned]

        monkeypatch.setattr(Connection, "pipeline", answer)
        return sent

    return intercept


def test_the_aliases_of_redis_are_copied_if_it_lists_them(source, target, intercept):
    intercept(source, replies := {b"FT.ALIASLIST": [b"old", b"spare"], b"FT.INFO": info_of(b"", b"TAG")})
    source.server_info, followed = {}, []

    def follow(release):
        source.server_info["redis_version"] = release
        transfer = IndexTransfer(source, [target], report := Report(print))
        followed[:] = transfer.copy(followed, exclusive=False)
        aliases = IndexClient(target.pipeline).describe(IndexName(0, b"rich")).aliases
        return (
            aliases,
            any("aliases" in each["reason"] for each in report.problems),
            transfer.covers(b"FT._ALIASDELIFX"),
        )

    assert follow("8.8.0") == ((), True, False)
    with pytest.raises(ConfigError, match=r"any aliases of search indexes are left out.* Nothing was changed"):
        check_aliases(source, Report(print))
    assert follow("8.10.0") == ((b"old", b"spare"), False, True)
    replies[b"FT.ALIASLIST"] = ErrorReply("NOPERM")
    assert follow("8.10.0") == ((b"old", b"spare"), True, True)
    replies[b"FT.ALIASLIST"] = [b"new", b"spare"]
    assert follow("9.0.1") == ((b"new", b"spare"), False, True)


@pytest.mark.parametrize("reply", [[b"boy", [b"group"], b"child", [b"group"]], ErrorReply("NOPERM")], ids=str)
def test_synonyms_are_not_left_out_silently(source, target, intercept, reply):
    intercept(source, replies := {b"FT.ALIASLIST": [b"old"], b"FT.INFO": info_of(b"", b"TAG")})
    source.server_info = {"redis_version": "8.10.0"}
    check_aliases(source, Report(print))
    replies[b"FT.SYNDUMP"] = reply
    with pytest.raises(ConfigError, match=r"the synonyms of the search index .* Nothing was changed"):
        check_aliases(source, Report(print))
    IndexTransfer(source, [target], report := Report(print)).copy([], exclusive=False)
    assert any("synonyms" in each["reason"] for each in report.problems)


def test_phonetic_fields_are_not_left_out_silently(source, intercept):
    plan = b"UNION {\n  smithereens\n%b  +smithereen(expanded)\n}\n"
    replies = {b"FT.ALIASLIST": [b"old"], b"FT.INFO": info_of(b"", b"TAG"), b"FT.EXPLAIN": plan % b""}
    intercept(source, replies)
    source.server_info = {"redis_version": "8.10.0"}
    check_aliases(source, Report(print))
    replies[b"FT.EXPLAIN"] = plan % b"  <SM0R(expanded)\n"
    with pytest.raises(ConfigError, match=r"the PHONETIC options of the search index .* Nothing was changed"):
        check_aliases(source, Report(print))


@pytest.mark.parametrize(("field", "drops"), [(b"GEOSHAPE", 0), (b"TAG INDEXMISSING", 1)])
def test_a_refused_replacement_keeps_the_old_index(source, target, intercept, field, drops):
    transfer = IndexTransfer(source, [target], report := Report(print))
    followed = transfer.copy([], exclusive=True)
    intercept(source, {b"rich": info_of(b"", field)})
    sent = intercept(target, {b"INDEXMISSING": ErrorReply("ERR no INDEXMISSING")})
    for _ in range(2):
        assert transfer.copy(followed, exclusive=True) == followed
    [reason] = reasons(report)
    assert field.split()[-1].decode() in reason
    assert target.has("rich", RICH)
    assert sent.count([(b"FT.DROPINDEX", b"rich")]) == drops


@pytest.mark.slow
def test_ef_runtime_is_sent_and_compared(source, target, intercept):
    assert copy(export_server, source, target, follow=True).ok
    source.run("FT.DROPINDEX rich", f"FT.CREATE rich {RICH.replace('33', '64')}")
    assert copy(export_server, source, target, verify_only=True).different == 1
    sent = intercept(target, {})
    assert copy(export_server, source, target, verify=True).ok
    assert "b'EF_RUNTIME', b'64'" in repr(sent)


def test_unchanged_definitions_take_few_round_trips(source, target, intercept):
    source.run("FT.CREATE more SCHEMA t TAG")
    transfer = IndexTransfer(source, [target], report := Report(print))
    followed = transfer.copy([], exclusive=True)
    read, written = intercept(source, {}), intercept(target, {})
    assert transfer.copy(followed, exclusive=True, only_changes=True) == followed
    assert (len(read), written, report.indexes) == (4, [], 3)
    source.run("FT.DROPINDEX more", "FT.CREATE more SCHEMA n NUMERIC")
    transfer.copy(followed, exclusive=True, only_changes=True)
    assert target.has("more", "SCHEMA n NUMERIC")


@pytest.mark.sample(default=1)
@both_tools
@pytest.mark.parametrize("word", [b"FT._LIST", b"rich"])
def test_an_unreadable_index_is_a_failure(tool, source, target, intercept, word):
    intercept(source, {word: ErrorReply("NOPERM")})
    for flags in {}, {"verify_only": True}:
        [reason] = reasons(copy(tool, source, target, **flags))
        assert "NOPERM" in reason


def test_an_unreadable_index_is_a_finding(source, intercept):
    intercept(source, {b"rich": ErrorReply("NOPERM")})
    found = assessing.assess(source.endpoint, assessing.Options(watch_seconds=0), Report(print)).findings
    assert [each.status for each in found if "'rich'" in each.text] == ["missing"]


@pytest.mark.slow
def test_creating_needs_only_ft_create(source, target, intercept):
    intercept(target, refused := {b"FT._LIST": ErrorReply("NOPERM")})
    assert copy(import_server, source, target, dry_run=True).ok
    refused[b"FT.INFO"] = ErrorReply("NOPERM")
    assert copy(import_server, source, target).ok
    refused.clear()
    assert target.has("rich", RICH)


def test_a_dry_run_only_counts(source, target):
    assert copy(import_server, source, target, dry_run=True).indexes == 2
    assert target.run("FT._LIST") == []


def test_commands_of_a_replication_stream(source, target, request):
    chunks, report, position = [], Report(print), Position(exclusive=True)
    link = SimpleNamespace(received=0, replication_id="", next_chunk=lambda _: chunks and chunks.pop())
    copy, unregistered = Scanner(target, report), Registration(target.endpoint, "import", "a", "", report)
    guard = OverwriteGuard(copy, unregistered, report, (), overwrite=False)
    request.addfinalizer(guard.close)
    indexes, checkpoint = IndexTransfer(source, [target], report), Checkpoint(target, "a")
    follower = Follower(link, Scanner(source, report), copy, checkpoint, position, position, guard, indexes, report)

    def stream(command):
        chunks.append((1, pack(tuple(command.encode().split()))))
        follower.advance()
        return target.run("FT._LIST")

    assert stream(f"FT._CREATEIFNX rich {RICH}") == stream("FT._ALIASADDIFNX alias rich") == [b"rich"]
    assert reasons(report) == ["the command FT._ALIASADDIFNX is not supported"]
    # A filter is neither read nor deleted: the application may be filling the target's.
    target.run("BF.ADD seen ada")
    received = source.received_bytes
    stream("BF.ADD seen eve")
    assert (source.received_bytes, target.run("BF.EXISTS seen ada"), report.skipped) == (received, 1, 2)
    source.run("FLUSHDB")
    assert stream("FLUSHDB") == []


def test_files_say_what_they_leave_out(source, target, tmp_path):
    path, report = tmp_path / "dump", Report(print, allow_inexact=True)
    with pytest.raises(ConfigError, match="'rich' is left out"):
        export_file(source.endpoint, path, None, Report(print))
    assert not path.exists()
    export_file(source.endpoint, path, None, report)
    assert [each.partition(" is left out")[0] for each in report.warnings] == [
        "the search index 'rich'",
        "the search index 'json' of database 2",
    ]

    def module_data(name, count):
        number = sum(MODULE_NAME_LETTERS.index(letter) << 58 - 6 * at for at, letter in enumerate(name))
        return b"\xf7\x81" + number.to_bytes(8) + bytes([2, 1, 2, count, 0])

    def warnings(content):
        path.write_bytes(content)
        import_file(path, target.endpoint, Options(), report := Report(print, allow_inexact=True))
        assert (report.ok, report.keys) == (True, 1)
        return [each.partition(",")[0] for each in report.warnings]

    start, end = b"REDIS0011" + module_data("scdtype00", 0), b"\0\1k\1v\xff" + bytes(8)
    assert warnings(start + module_data("ft_index0", 0) + end) == []
    assert warnings(rdb := start + module_data("ft_index0", 3) + end) == ["the file defines 3 search indexes"]
    assert warnings(rdb + pack((b"FT._CREATEIFNX", b"new", b"SCHEMA", b"t", b"TAG"))) == [
        "the file defines 3 search indexes",
        "the log's commands on the search index 'new' are left out",
    ]


def info_of(options, field):
    info = [b"index_definition", [b"key_type", b"HASH", b"prefixes", [b""], *options.split()]]
    return [*info, b"attributes", [[b"identifier", b"f", b"attribute", b"f", b"type", *field.split()]]]


def described(options, field):
    return IndexClient(lambda *_: [info_of(options, field)]).describe(IndexName(0, b"i"))


@pytest.mark.parametrize(
    ("options", "field", "named"),
    [
        (b"filter @n>1", b"TAG", "FILTER"),
        (b"language_field __language score_field s", b"TAG", "SCORE_FIELD"),
        (b"", b"GEOSHAPE coord_system SPHERICAL", "GEOSHAPE"),
        (b"", b"VECTOR algorithm SVS-VAMANA data_type FLOAT32", "SVS-VAMANA"),
    ],
)
def test_unsupported_options_are_named(options, field, named):
    [finding] = findings.of_indexes({IndexName(0, b"i"): described(options, field)})
    assert (finding.status, finding.name) == ("missing", "search index 'i'")
    assert named in finding.text


@pytest.mark.parametrize("reply", [7, [b"odd"], [b"index_definition", [b"x", []]], ErrorReply("NOPERM")])
def test_an_unusable_description_is_refused(reply):
    client = IndexClient(lambda commands, _: [[b"i"] if commands == [(b"FT._LIST",)] else reply])
    with pytest.raises(IndexRefused):
        client.describe(IndexName(0, b"i"))


def test_an_assessment_counts_the_memory_of_indexes(source):
    def assess():
        return assessing.assess(source.endpoint, assessing.Options(watch_seconds=0), Report(print))

    source.run("FT.SEARCH rich *")
    indexed = assess()
    source.run("FLUSHALL")
    assert indexed.sizes.index_bytes > 0
    assert "Search (docs/reference/search.md)" in next(
        each.text for each in indexed.findings if each.name == "FT.SEARCH"
    )
    assert indexed.machines.memory_bytes - assess().machines.memory_bytes == indexed.machines.index_bytes == 1 << 30


def test_the_way_to_redisearch_and_back(source, target, tmp_path):
    if not (module := os.environ.get("EVERWRITE_TEST_SEARCH_MODULE")):
        pytest.skip("EVERWRITE_TEST_SEARCH_MODULE is not set")
    with redis_server(tmp_path, *SOURCE_OPTIONS, "--loadmodule", module) as process, Server(process.port) as redis:
        report = copy(export_server, source, redis, verify=True)
        assert (report.ok, report.indexes) == (True, 1)
        assert "'json' of database 2 is left out" in report.warnings[0]
        redis.run("FT.CREATE gone SCHEMA t TAG", "FT.CREATE grown SCHEMA t TAG")
        assert copy(import_server, redis, target, follow=True).ok
        redis.run("FT.DROPINDEX gone", "FT.ALTER grown SCHEMA ADD n NUMERIC", "FT.CREATE shapes SCHEMA s GEOSHAPE")
        redis.run("FT.ALIASADD alias rich")
        shapes, alias, missing = reasons(copy(import_server, redis, target, verify=True))
    assert "GEOSHAPE" in shapes
    assert "ALIASADD" in alias
    assert missing == "the search index 'shapes' is missing or differs"
    assert sorted(target.run("FT._LIST")) == [b"grown", b"rich"]
    assert target.has("rich", RICH)
    assert target.has("grown", "SCHEMA t TAG n NUMERIC")
