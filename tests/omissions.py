"""A pytest plugin that reports what a run left out, and runs that later with `--remaining`."""

from collections import Counter

import pytest

# The name of the user property by which a test says what it used in place of a missing program.
SUBSTITUTE = "substitute"
COMPLETED = "everwrite/completed"


def pytest_addoption(parser):
    parser.addoption(
        "--remaining",
        action="store_true",
        help="leave out the tests that passed in the previous run, unless they used recorded replies",
    )


@pytest.hookimpl(trylast=True)  # older xdist adds its groups to the node IDs
def pytest_collection_modifyitems(config, items):
    if config.option.remaining:
        completed = set(config.cache.get(COMPLETED, []))
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in completed])
        items[:] = [item for item in items if item.nodeid not in completed]


def pytest_terminal_summary(terminalreporter, config):
    if hasattr(config, "workerinput"):
        return
    stats = terminalreporter.stats
    omitted = Counter(f"skipped: {each.longrepr[2].removeprefix('Skipped: ')}" for each in stats.get("skipped", []))
    completed = set()
    for report in stats.get("passed", []):
        if substitute := dict(report.user_properties).get(SUBSTITUTE):
            omitted[substitute] += 1
        else:
            completed.add(report.nodeid)
    if omitted:
        terminalreporter.section("left out on this machine")
        for reason, count in omitted.most_common():
            terminalreporter.write_line(f"{count:4} {reason}")
    if hasattr(config, "cache") and not config.option.remaining:
        config.cache.set(COMPLETED, sorted(completed - {report.nodeid for report in stats.get("error", [])}))
