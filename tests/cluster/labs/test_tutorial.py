"""The console sessions of docs/guides/tutorial.md work as written, on a real lab."""

import re
import shlex
import subprocess

import pytest

from tests.cluster.processes import EVERWRITE, environment, program, running_lab
from tests.support import ROOT, eventually

SESSION = re.compile(r"^```console\n(.*?)^```", re.DOTALL | re.MULTILINE)
STEP = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
# The tutorial tells its reader to repeat reads. Anything else is repeated only if it was not applied.
READ = re.compile(r"^curl |\b(GET|HGETALL|health|list)\b")
NOT_APPLIED = re.compile(r"\(error\) (UNAVAILABLE|READTIMEOUT)")


def matches(expected, output):
    """Whether the output is as shown, where `...` stands for any text and columns may have any width."""
    pattern = ".*".join(re.escape(" ".join(part.split())) for part in expected.split("..."))
    return re.fullmatch(pattern, " ".join(output.split())) is not None


def run(lab, command):
    name, *words = shlex.split(
        re.sub(r"\b7[456]0[12]\b", lambda port: str(int(port[0]) - 7400 + lab.base_port), command)
    )
    if name == "everwrite":
        words = [*EVERWRITE, *words, *[f"--data={lab.data}"] * (words[0] == "lab")]
    else:
        words = [program(name, "redis-tools, curl"), *["--no-raw"] * (name == "redis-cli"), *words]
    variables = environment() | {"no_proxy": "127.0.0.1"}
    done = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def follow(lab, command, expected):
    def works():
        output = run(lab, command)
        if not (READ.search(command) or NOT_APPLIED.match(output)):
            assert matches(expected, output), f"{command}\n{output}"
        return matches(expected, output)

    eventually(works, what=f"{command} prints {expected}")


@pytest.mark.soak
def test_the_tutorial_works_as_written(tmp_path):
    page = (ROOT / "docs" / "guides" / "tutorial.md").read_text(encoding="utf-8")
    steps = [step for session in SESSION.findall(page) for step in STEP.findall(session)]
    assert len(steps) == page.count("\n$ ") > 0
    with running_lab(tmp_path, wan=True) as lab:
        for command, expected in steps:
            follow(lab, command, expected)
