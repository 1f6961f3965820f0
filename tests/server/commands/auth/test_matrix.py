"""Every command and every route, tried as anonymous, read-only, prefix-limited and admin."""

import re
from unittest import mock

import pytest

from everwrite.server.commands.handlers.command_table import SUBCOMMANDS, TABLE, key_positions
from everwrite.server.services.web import app
from everwrite.server.services.web.guard import RULES
from tests.support.differential import Error, decode

ROWS = [row for row in TABLE if row.name not in SUBCOMMANDS or row.accepts(1)]
NO_AUTH = {"auth", "hello", "quit", "reset"}
SHOW_ALL_KEYS = {"ew.conflicts", "monitor", "slowlog|get"}
# These only answer that they are not supported, so their rows have no keys and do not count as writes.
REFUSED = {"migrate", "pfdebug"}
CHANNELS = {"publish", "spublish", "subscribe", "psubscribe", "ssubscribe"}


def sample(row, name):
    """A command of this row that fits its arity, with `name` for each key and channel."""
    words = row.name.encode().split(b"|")
    if row.name in ("ew.once", "ew.fresh"):
        return [*words, b"1", b"get" if row.name == "ew.fresh" else b"incr", name]
    words += [b"1"] * (abs(row.arity) - len(words))
    for spec in row.keys:
        if not spec.keyword:
            words += [b"1"] * (spec.start + 1 - len(words))
        if spec.counted:
            words += [b"1"] * (spec.start + 2 - len(words))
        elif spec.keyword:
            words += [spec.keyword.encode(), b"1", b"1"]
    for position in [1] if row.name in CHANNELS else key_positions(words):
        words[position] = name
    return words


def assert_verdicts(secured, user, name, allows):
    """What is denied is really sent. What is allowed is only asked about, since it might flush or block."""
    wrong = []
    with secured.connect(user) as peer, secured.connect("admin") as admin:
        for row in ROWS:
            words = sample(row, name)
            if row.name in NO_AUTH or allows(row):
                verdict = admin.ask("ACL", "DRYRUN", user, *words) == b"+OK\r\n"
            else:
                verdict = peer.ask(*words).startswith(b"-NOPERM ")
            if not verdict:
                wrong.append(row.name)
    assert not wrong


def test_every_command_has_a_rule():
    assert {row.name for row in TABLE if "no_auth" in row.flags} == NO_AUTH
    for row in TABLE:
        assert not row.writes or row.merge or row.name in SUBCOMMANDS, f"{row.name} states no merge rule"
        assert not row.writes or {"@write", "@scripting", "@admin"} & set(row.categories), row.name
        for spec in row.keys:
            assert len({"RO", "RW", "OW", "RM"} & set(spec.flags.split())) == 1, row.name
        # As in Redis, reading a stream in a group needs only read access to its key.
        if "write" in row.flags and row.keys and row.name != "xreadgroup":
            assert any(re.search("insert|update|delete", spec.flags) for spec in row.keys), row.name


def test_an_anonymous_client_can_only_log_in(secured):
    with secured.connect() as peer:
        for row in ROWS:
            if row.name not in NO_AUTH:
                assert peer.ask(*sample(row, b"k")[:10]) == b"-NOAUTH Authentication required.\r\n", row.name
        assert peer.ask("HELLO", 3).startswith(b"-NOAUTH HELLO must be called with the client already authenticated")
        assert peer.ask("RESET") == b"+RESET\r\n"
        assert peer.ask("QUIT") == b"+OK\r\n"


def test_a_read_only_user(secured):
    def allows(row):
        return bool({"@read", "@connection"} & set(row.categories)) and "internal" not in row.flags

    assert not [row.name for row in ROWS if allows(row) and row.writes]
    assert_verdicts(secured, "reader", b"k", allows)


@pytest.mark.parametrize("name", [b"shop:1", b"other"])
def test_a_prefix_limited_user(secured, name):
    def allows(row):
        if "@admin" in row.categories or "internal" in row.flags or row.name in SHOW_ALL_KEYS:
            return False
        if row.name == "psubscribe":
            return False  # as in Redis, a pattern must equal one of the user's
        return name == b"shop:1" or name not in sample(row, name)

    assert_verdicts(secured, "shop", name, allows)


def test_an_admin(secured):
    assert_verdicts(secured, "admin", b"k", lambda row: True)


@pytest.mark.sample(default=2)
@pytest.mark.parametrize(
    "rules",
    [f"+@{name} ~* &*" for name in ("read", "write", "admin", "dangerous", "keyspace", "blocking", "scripting")]
    + ["+@all %R~k", "+@all %W~k", "+@all ~other &k", "-@all (+@write %W~k) (+@read +publish %R~k &other)"],
)
def test_verdicts_equal_those_of_redis(secured, reference, rules):
    different = []
    with secured.connect("admin") as ours, reference.connect() as theirs:
        for peer in (ours, theirs):
            assert peer.ask("ACL", "SETUSER", "compared", "reset", *rules.split()) == b"+OK\r\n"
        known = set(decode(theirs.ask("COMMAND", "LIST")))
        shared = sorted((row for row in ROWS if row.name.encode() in known), key=lambda row: row.name)
        assert len(shared) > 250
        for row in shared:
            words = sample(row, b"k")
            mine, expected = (decode(peer.ask("ACL", "DRYRUN", "compared", *words)) for peer in (ours, theirs))
            if mine != expected and not isinstance(expected, Error) and row.name not in REFUSED:
                different.append((row.name, mine, expected))
        # Other tests list the users of this Redis.
        assert theirs.ask("ACL", "DELUSER", "compared") == b":1\r\n"
    # These need more rights here than in Redis: see docs/reference/security.md.
    stricter = SHOW_ALL_KEYS | {"bitfield"}
    assert [each for each in different if each[0] not in stricter or each[1] == b"OK"] == []


def routes():
    with mock.patch.object(app, "Starlette") as constructor:
        app.make_app(mock.MagicMock())
    found = constructor.call_args.kwargs["routes"]
    return {(method, re.sub("{.*?}", "{}", route.path)) for route in found for method in route.methods - {"HEAD"}}


def path_has_data(path):
    return path.startswith(("/v1/keys", "/v1/batch"))


def test_every_route_has_a_rule():
    assert routes() == set(RULES)
    assert {path for (_, path), rule in RULES.items() if not rule} == {"/livez", "/readyz"}
    posts = {path: rule for (method, path), rule in RULES.items() if method == "POST" and not path_has_data(path)}
    assert [path for path, rule in posts.items() if rule != (b"EW.ADMIN",)] == ["/v1/conflicts/{}/restore"]


@pytest.mark.slow
@pytest.mark.parametrize("user", [None, "reader", "shop", "admin"])
def test_routes(secured, user):
    for (method, path), rule in RULES.items():
        for key in ("shop%3A1", "other") if "{}" in path else ("",):
            # An invalid body, so that an allowed POST changes nothing.
            target = path.format(key, "name") + "?follow=false" * (path == "/v1/changes")
            status, _ = secured.http(method, target, user, body=b"[" if method == "POST" else None)
            allowed = not rule or (rule == (b"SCAN", b"0") and user is not None) or {
                None: False,
                "reader": (method == "GET" and path_has_data(path)) or rule in ((b"EW.CONFLICTS",), (b"EW.CHANGES",)),
                "shop": rule in ((b"INFO",), (b"EW.CHANGES",)) or (path_has_data(path) and key != "other"),
                "admin": True,
            }[user]  # fmt: skip
            refusal = 401 if user is None else 403
            assert (status not in (401, 403, 500)) if allowed else status == refusal, (method, path, key, status)


def test_a_route_without_a_rule_needs_the_admin_right(secured):
    assert [secured.http("GET", "/v2/new", user)[0] for user in (None, "shop", "admin")] == [401, 403, 404]
