"""The console sessions of docs/guides/tutorial.md work as written, on a real lab."""

import pytest

from tests.cluster.processes import running_lab
from tests.cluster.terminal import Terminal, steps_of


@pytest.mark.soak
def test_the_tutorial_works_as_written(tmp_path):
    with running_lab(tmp_path, wan=True) as lab:
        terminal = Terminal(lab, tmp_path, {r"\b7[456]0[12]\b": lambda port: str(int(port[0]) - 7400 + lab.base_port)})
        for command, expected in steps_of("guides/tutorial.md"):
            terminal.follow(command, expected)
