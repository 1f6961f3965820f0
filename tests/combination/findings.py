"""The violations that a run has found."""

import re
import time
from collections import defaultdict
from typing import NamedTuple

from tests.combination.connection import Failed

HANG_SECONDS = 60.0
EXAMPLES = 3


class Stuck(Exception):
    """The run cannot go on."""


def until(condition, what, seconds=HANG_SECONDS, blocked=lambda: False):
    """The first true result of `condition`, whose requests may fail meanwhile.

    Raises Stuck without one, `seconds` after `blocked` was last true.
    """
    deadline, pause = time.monotonic() + seconds, 0.02
    while True:
        try:
            if last := condition():
                return last
        except Failed as error:
            last = error
        if blocked():
            deadline = time.monotonic() + seconds
        if time.monotonic() > deadline:
            raise Stuck(f"not within {seconds:g} s: {what}; last: {last}")
        time.sleep(pause := min(1.5 * pause, 0.4))


class Progress:
    """Tells slow work from a hang. Work that keeps restarting reaches no new state."""

    def __init__(self):
        self._states, self._count = set(), 0

    def observe(self, states):
        self._states.update(states)

    def was_made(self):
        """Whether a new state was observed since the last call."""
        before, self._count = self._count, len(self._states)
        return self._count > before


class Finding(NamedTuple):
    check: str
    steps: int  # how many had begun
    phase: str
    subject: str
    text: str


def summary(findings):
    groups = defaultdict(list)
    for finding in findings:
        groups[finding.phase, finding.check, finding.subject].append(finding.text)
    lines = []
    for (phase, check, subject), texts in groups.items():
        lines.append(f"FAILED {check} [{phase}] {subject}: {len(texts)}")
        lines += ["    " + _shortened(text) for text in texts[:EXAMPLES]]
    return "\n".join(lines)


def _shortened(text):
    """The end says what went wrong."""
    text = re.sub(r"(.{1,16}?)\1{20,}", r"\1...", text)
    return text if len(text) <= 1200 else f"{text[:500]} ... {text[-700:]}"
