"""Users that are limited to databases."""

import json

import pytest

from everwrite.crdt.database_keys import database_prefix, instance_id
from everwrite.server.commands.auth.directory import decode_user, encode_user
from everwrite.server.commands.auth.policy import Policy
from everwrite.server.commands.auth.rules import RuleError, User, apply_rules
from everwrite.server.commands.handlers.command_table import TABLE
from tests.server.commands.auth.conftest import running
from tests.support.differential import decode

ALL = "reset on nopass ~* &* +@all"
DENIED = b"No permissions to access database"


def user_with(rules):
    return apply_rules(User(b""), rules.encode().split())


def policy_with(rules):
    policy = Policy()
    policy.set_users({b"u": user_with(rules)}, requires_login=True)
    return policy


def run(peer, commands):
    return [peer.ask(*each.split()) for each in commands.split(" / ")]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("databases"), notify_keyspace_events="KE$") as server:
        server.set_user("worker", f"{ALL} db=1,2")
        server.set_user("zero", f"{ALL} db=0")
        with server.connect() as admin:
            run(admin, "set k secret / rpush list k / select 3 / set k secret / select 1 / set k own")
        yield server


@pytest.mark.parametrize(
    ("rules", "listed"),
    [
        ("db=3 DB=2,1,1", "db=1,2 -@all"),
        ("db=1 alldbs", "-@all"),
        ("db=1 reset", "-@all"),
        ("resetdbs (db=15 +get)", "resetdbs -@all (resetchannels db=15 -@all +get)"),
    ],
)
def test_rules_are_listed_and_stored(rules, listed):
    user = user_with(rules)
    assert user.describe(b"u").decode() == f"user u off resetchannels {listed}"
    assert decode_user(encode_user(user)) == user == user_with(listed)


@pytest.mark.parametrize("rule", ["db=", "db=16", "db=-1", "db=1,", "db=a"])
def test_a_bad_list_is_refused(rule):
    with pytest.raises(RuleError, match=f"'{rule}': Databases are numbers from 0 to 15"):
        user_with(rule)


def test_every_command_on_data_needs_its_database():
    policy = policy_with(f"{ALL} db=1")
    for row in TABLE:
        if (row.keys or {"listing", "sweeps", "shows_all"} & {*row.flags}) and "wraps" not in row.flags:
            words = [*row.name.encode().split(b"|"), *[b"1"] * 9][: abs(row.arity)]
            assert policy.check(b"u", words, 2) is not None, row


def test_one_selector_must_allow_the_whole_command():
    policy = policy_with("~* +@all db=1 (~a* &* +get +move db=2)")
    commands = b"get a", b"get b", b"set a 1", b"move a 1"
    assert [policy.check(b"u", each.split(), 2) for each in commands] == [
        None, ("key", b"b"), ("database", b"2"), ("database", b"2"),
    ]  # fmt: skip
    assert [policy.may_hear(b"u", b"channel", number) for number in (1, 2)] == [False, True]


@pytest.mark.parametrize(("numbers", "allowed"), [("1,9", False), ("1,3", True), ("1,3,9", True)])
def test_a_taken_over_database_needs_the_right_to_its_own_number(numbers, allowed):
    policy = policy_with(f"{ALL} db={numbers}")
    policy.set_databases([instance_id(3, "lost") if number == 9 else number for number in range(16)])
    assert (policy.check(b"u", [b"swapdb", b"1", b"9"]) is None) == policy.may_hear(b"u", b"c", 9) == allowed


@pytest.mark.parametrize(
    "commands",
    [
        "ping / publish c m / get k", "select 3", "move k 1", "copy k l db 1", "ew.fresh 100 get k", "ew.changes",
        "select 1 / move k 3", "select 1 / copy k 3 db 2 / copy k l db 2 db 3", "select 1 / swapdb 1 3",
        "select 2 / flushdb / flushall", "select 1 / monitor", "select 1 / multi / select 0", "multi / get k",
        "select 1 / eval redis.call('select',2) 0 / eval redis.call('select',3) 0",
        "select 1 / eval redis.call('move','k',3) 0", "select 1 / eval redis.call('flushall') 0",
        "select 1 / auth zero x / get k", "select 1 / reset / auth worker x / dbsize",
    ],
)  # fmt: skip
def test_only_the_last_command_is_denied(node, commands):
    with node.connect("worker") as peer:
        *allowed, last = run(peer, commands)
    assert ([each for each in allowed if each.startswith(b"-")], DENIED in last) == ([], True)


def test_a_transaction_and_a_script_go_by_their_own_selection(node):
    with node.connect("worker") as peer:
        assert decode(run(peer, "multi / select 1 / get k / exec")[-1]) == [b"OK", b"own"]
        script = "return {redis.acl_check_cmd('get', 'k'), redis.acl_check_cmd('select', 3)}"
        assert decode(peer.ask("eval", script, 0)) == [1, None]
        assert peer.ask("acl", "dryrun", "zero", "get", "k").endswith(b"access database 1\r\n")


def test_no_other_spelling_reaches_a_database(node):
    prefix = database_prefix(3)
    with node.connect("zero") as peer:
        for number in ("03", "+3", " 3", "4294967299"):
            assert peer.ask("select", number)[:1] == peer.ask("swapdb", 0, number)[:1] == b"-"
        assert DENIED in peer.ask("ew.why", prefix + b"k")
        peer.ask("rpush", "names", prefix + b"k")
        for words in (
            ["sort", "list", "by", "nosort", "get", prefix + b"*"],
            ["sort", "names", "by", "nosort", "get", "*"],
            ["ew.changes", "prefix", prefix, "snapshot", "initial"],
        ):
            assert b"secret" not in peer.ask(*words)
    for path in ("/v1/keys/", "/v1/cluster/key?key="):
        assert node.http("GET", path + "%00ew.db%00%03k", "zero")[0] in (400, 403)


@pytest.mark.parametrize("path", ["/v1/keys/k/why?database=", "/v1/cluster/key?key=k&database="])
def test_a_key_is_explained_only_in_the_databases_of_the_user(node, path):
    assert b'"own"' in node.http("GET", path + "1", "worker")[1]
    asked = ("0", "worker"), ("3", "worker"), ("3", "zero"), ("16", "zero")
    assert [node.http("GET", path + number, user)[0] for number, user in asked] == [403, 403, 403, 400]


def test_http(node):
    feed = "/v1/changes?snapshot=initial&follow=false&database="
    for path in ("/v1/keys/k", "/v1/keys", "/v1/conflicts", "/v1/config", "/v1/backup/position", feed + "3"):
        assert node.http("GET", path, "worker")[0] == 403, path
    assert b'"own"' in node.http("GET", feed + "1", "worker")[1]
    assert node.http("GET", "/v1/keys/k", "zero") == (200, b"secret")
    for user, command in (("worker", ["GET", "k"]), ("zero", ["COPY", "k", "l", "DB", "3"])):
        assert node.http("POST", "/v1/batch", user, body=json.dumps({"commands": [command]}))[0] in (400, 403)


def test_hot_keys_of_other_databases_are_left_out(node, monkeypatch):
    hot = [(1.0, database_prefix(number) + b"k") for number in (0, 1, 3)]
    monkeypatch.setitem(node.node.web.inspector.topics, "hot_keys", lambda: hot)
    items = json.loads(node.http("GET", "/v1/cluster/hot-keys", "worker")[1])["items"]
    assert [each["database"] for each in items] == [1]


def test_notifications_and_invalidations_name_no_key_of_another_database(node):
    with node.connect("worker") as subscriber, node.connect("worker") as cache, node.connect() as admin:
        subscriber.ask("psubscribe", "*")
        run(cache, "hello 3 / client tracking on bcast")
        run(admin, "set hidden 1 / select 12 / set hidden 1 / select 1 / set shown 1")
        assert decode(subscriber.reply())[2] == b"__keyspace@1__:shown"
        assert cache.reply().endswith(b"invalidate\r\n_\r\n")


def test_a_narrower_list_applies_to_a_queued_transaction(node):
    node.set_user("narrowed", f"{ALL} db=0,1")
    with node.connect("narrowed") as peer:
        run(peer, "multi / get k")
        node.set_user("narrowed", "db=1")
        assert DENIED in peer.ask("exec")
    [entry] = node.call(node.node.redis.access.audit.recent, 1)
    assert (entry["reason"], entry["object"]) == ("database", b"0")
    assert not user_with("db=1").covers(user_with("db=0,1"))
