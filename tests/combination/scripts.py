"""Lua code that runs the commands in its arguments, as a script, a stored script and a function."""

import hashlib
from functools import partial

from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection
from tests.combination.findings import until
from tests.combination.tables.data import PROBE_DATABASE

SCRIPT = """
    local first = 1
    for at, word in ipairs(ARGV) do
        if word == '&' then
            redis.call(unpack(ARGV, first, at - 1))
            first = at + 1
        end
    end
    return redis.call(unpack(ARGV, first))
"""
STORED = SCRIPT + "-- no EVAL loads this one again"
LIBRARY = f"#!lua name=clients\nredis.register_function('run', function(KEYS, ARGV) {SCRIPT} end)"
# By command, its first argument.
CALLS = {"EVAL": SCRIPT, "EVALSHA": hashlib.sha1(STORED.encode()).hexdigest(), "FCALL": "run"}
LOADS = ("SCRIPT", "LOAD", STORED), ("FUNCTION", "LOAD", "REPLACE", LIBRARY)


def load(cluster):
    with Connection(cluster.reference) as reference:
        reference.pipeline(LOADS)
    for words in LOADS:
        cluster.command(FIRST_REGION, 0, *words)


def await_everywhere(cluster):
    def has_code(node):
        with Connection(node, PROBE_DATABASE, "ONE") as connection:
            return connection.pipeline([(*call, 1, "absent", "EXISTS", "absent") for call in CALLS.items()])

    for node in cluster.nodes:
        until(partial(has_code, node), f"{node.name} has the stored script and function")
