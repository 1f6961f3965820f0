"""The command benchmark covers the command table."""

from __future__ import annotations

from bench.harness.command_patterns import PATTERNS, data_commands


def test_every_data_command_has_a_pattern() -> None:
    assert {"get", "xgroup|create", "bzpopmin", "randomkey"} <= data_commands()
    assert {pattern.command for pattern in PATTERNS} == data_commands()
