"""Runs each fuzz target on a sample of its seeds and a mutation of each, without atheris."""

import importlib
from random import Random

import pytest

from everwrite.server.commands.handlers.command_table import TABLE, row_of
from tests.fuzz import TARGETS
from tests.fuzz.targets import commands
from tests.support.sampling import FIRST_SEED, sized


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_target_accepts_its_seeds(name):
    target, random = importlib.import_module(f"tests.fuzz.targets.{name}"), Random(f"{name} {FIRST_SEED}")

    def flip(data):
        at = random.randrange(len(data) + 1)
        return data[:at] + random.randbytes(1) + data[at + 1 :]

    seeds = list(target.seeds())
    assert seeds
    for seed in seeds[:: max(len(seeds) // sized(4, len(seeds)), 1)]:
        assert target.check(seed) is not False
        target.check(target.mutate(seed, random, flip) if hasattr(target, "mutate") else flip(seed))


@pytest.mark.slow
def test_command_seeds_cover_the_command_table():
    lines = commands.tested_commands()
    missing = {row.name for row in TABLE} - {row_of(line.split()).name for line in lines}
    assert len(lines) > 2500
    assert len(missing) < len(TABLE) / 3, sorted(missing)
