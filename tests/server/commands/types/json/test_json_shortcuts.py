"""The native JSON.SET and JSON.GET of whole documents agree with the general handlers."""

import json
from random import Random

import pytest

from everwrite.server.commands.handlers import store_calls
from tests.support.regions import regions
from tests.support.sampling import seeds
from tests.support.stores import exchange

SCALARS = (
    r"true false null 0 -0 7 -12 01 - 1. .5 1.0 1.50 -2.25 0.0 0.00001 1e3 1E400 99999999999999.9 1.2345678901234567 "
    r'999999999999999999 9999999999999999999 99999999999999999999 "" "text" "\u00e9\/\n" "\ud800" "\\" "a\"b" "{" '
    '"\xe9"'
)
NAMES = ('"a"', '"b"', '"c"', '"z"', '"ab"', '""', r'"\u0061"', '"\xe9"', f'"{"n" * 126}"', f'"{"n" * 127}"')


def draw_text(random, depth=0):
    chance, count, comma = random.random() * (1 + depth), random.randrange(4), random.choice((",", " ,\n"))
    if chance > 0.9:
        return random.choice((random.choice(SCALARS.split()), str(round(random.uniform(-1e6, 1e6), 3 * count))))
    children = [draw_text(random, depth + 1) for _ in range(count)]
    if chance < 0.15:
        children += [repr(random.gauss(0, 1e-3)) for _ in range(random.choice((62, 64, 257)))]
        random.shuffle(children)
    if chance < 0.4:
        return f"[{comma.join(children)} ]"
    return "{" + comma.join(f"{random.choice(NAMES[: random.choice((6, 10))])} : {each}" for each in children) + "}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(30, 1))
def test_any_text_and_any_merge_give_what_the_general_handlers_give(tmp_path, seed):
    random = Random(seed)
    with regions(tmp_path, 2) as nodes:
        for _ in range(200):
            ask, text = random.choice(nodes).peer.ask, draw_text(random).encode()
            if random.random() < 0.3:
                at = random.randrange(len(text) + 1)
                text = text[:at] + random.choice((b"", b"\0", b"\xff", b'"', b"\\", b",", b"]", b" ")) + text[at + 1 :]
            # An option selects the general handler.
            reply = ask("json.set", "native", "$", text)
            assert reply == ask("json.set", "general", "$", text, "fpha", "fp64"), text
            if reply == b"+OK\r\n":
                assert ask("json.get", "native") == ask("json.get", "general", "noescape"), text
            command, path = random.choice((("set", "$.new"), ("numincrby", "$.a"), ("arrappend", "$..*")))
            ask(f"json.{command}", "native", path, 1)
            if random.random() < 0.3:
                exchange(*(node.store for node in nodes))
            assert ask("json.get", "native", "$") == ask("json.get", "native", "noescape", "$"), text


def test_a_record_is_one_change_and_runs_no_python(tmp_path, monkeypatch):
    record = {"name": "Zo\xeb", "age": 41, "tags": ["a", {"b": None}], "score": 0.25, "empty": {}}
    record["embedding"] = [1 / number for number in range(1, 1537)]
    for index in [*store_calls.HANDLERS]:
        monkeypatch.delitem(store_calls.HANDLERS, index)
    with regions(tmp_path, 1) as (node,):
        node.pipeline([("json.set", "k", "$", "[1]"), ("expire", "k", 999), ("json.set", "k", ".", json.dumps(record))])
        assert [*json.loads(node("json.get", "k")).items()] == [*record.items()]
        assert (node.store.user_changes, node("json.get", "absent")) == (3, None)
        assert node("ttl", "k") > 0
        assert node.store.why(b"k")["substates"]["json"]["elements"] == 10 + 1536 // 256
