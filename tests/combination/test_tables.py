"""The tables cover the product: a new type, scope, level, policy or mutating command needs a row."""

import re

import pytest

from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.common.settings.global_settings import KINDS
from everwrite.server.tools.cmdline.cli import cli
from everwrite.types.table import TYPE_NAMES
from tests.combination.contents import READERS
from tests.combination.pairs import pairs_of
from tests.combination.plan import draw
from tests.combination.scripts import CALLS
from tests.combination.tables import clusters, data
from tests.combination.tables.commands import CASES, TYPES
from tests.combination.tables.faults import FAULTS, TARGETS
from tests.combination.tables.operations import OPERATIONS

OPERATED = {command for operation in OPERATIONS.values() for command in operation.commands}
READ_ONLY = {"list", "show", "plan", "missed", "unreplicated"}
OFFLINE = {"ring migrate", "ring recover"}
# Only its steps have rows. tests/cluster/problems/test_outages.py runs it whole, without load.
COMPOSED = {"region take-over"}


def test_every_type_is_written_and_read():
    assert set(TYPES) == set(TYPE_NAMES)
    assert set(TYPE_NAMES) - {"string"} <= set(READERS)


def test_every_mutating_redis_command_is_in_a_table():
    commands = OPERATED | {*CALLS} | {command.lstrip("~") for case in CASES for command in case.commands}
    used = {"|".join(command.lower().split()[:words]) for command in commands for words in (1, 2)}
    mutating = {row.name for row in TABLE if row.writes and "internal" not in row.flags}
    assert {"set", "xgroup|create", "fcall"} <= mutating
    assert not mutating - used


@pytest.mark.parametrize("group", ["ring", "region", "home", "database"])
def test_every_command_that_moves_data_is_an_operation(group):
    commands = {f"{group} {name}" for name in cli.get_command(None, group).commands.keys() - READ_ONLY}
    assert commands - OFFLINE - COMPOSED == {command for command in OPERATED if command.startswith(f"{group} ")}


@pytest.mark.parametrize(
    ("setting", "rows"),
    [
        ("databases.scope", {scope.setting for scope in data.SCOPES.values()}),
        ("buckets.scope", {scope.setting for scope in data.SCOPES.values() if scope.prefix}),
        ("databases.failover", {scope.failover for scope in data.SCOPES.values()} - {""}),
        ("databases.maxmemory-policy", set(data.EVICTIONS)),
        ("buckets.consistency", set(data.LEVELS) - {"session"}),
        ("buckets.policy", {*data.POLICIES, "none"}),
        ("replication.topology", {*clusters.TOPOLOGIES, "REGION", "OTHER"}),
    ],
)
def test_every_value_of_a_setting_has_a_row(setting, rows):
    allowed = KINDS[tuple(setting.split("."))].allowed
    assert set(re.findall(r"[\w-]+", allowed)) - {"one", "of", "or"} == rows


@pytest.mark.slow
def test_seeds_draw_every_row_in_possible_plans():
    plans = [draw(seed) for seed in range(200)]
    assert all(plan.final_shape() for plan in plans)
    drawn = {row for plan in plans for pair in pairs_of(plan) for row in pair}
    tables = {
        "operation": OPERATIONS, "fault": FAULTS, "target": TARGETS, "type": TYPES, "scope": data.SCOPES,
        "layout": clusters.LAYOUTS, "transport": clusters.TRANSPORTS, "release": clusters.RELEASES,
        "witness": clusters.WITNESSES, "consumer": clusters.CONSUMERS, "lifetime": data.LIFETIMES + data.EVICTIONS,
        "cut": clusters.LASTING_CUTS,
    }  # fmt: skip
    assert not {f"{table}={row}" for table, rows in tables.items() for row in rows} - drawn
