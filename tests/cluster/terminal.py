"""Runs the commands of the manual's pages against a lab, and compares their output with what the pages show.

In a `console` block, `$ ` begins a command, and the lines below it are its output. `...` stands for any text, and a
last line `^C` for a command that runs until Ctrl-C. Each line of an `sh` block is a command with any output.
"""

import os
import re
import shlex
import signal
import subprocess
import textwrap

from everwrite.server.tools.cmdline.cli import cli
from tests.cluster.processes import EVERWRITE, HOST, READY_SECONDS, environment, program
from tests.support import ROOT, eventually

BLOCK = re.compile(r"^( *)```(console|sh)\n(.*?)^\1```", re.DOTALL | re.MULTILINE)
STEP = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
# A read may precede replication. Anything else is repeated only if it was not applied.
READ = re.compile(r"^curl |\b(GET|status|list|why)\b")
NOT_APPLIED = re.compile(r"\(error\) (UNAVAILABLE|READTIMEOUT)")


def steps_of(page):
    """The commands of a page of the manual, each with its expected output."""
    steps = []
    for _, language, block in BLOCK.findall((ROOT / "docs" / page).read_text(encoding="utf-8")):
        text = textwrap.dedent(block).replace("\\\n", "")
        lines = re.sub(r" +# .*", "", text).splitlines()
        found = STEP.findall(text) if language == "console" else [(line, "...") for line in lines]
        assert found, f"{page} has a block without a command"
        steps += found
    return steps


def matches(expected, output):
    """Whether the output is as shown, where columns may have any width."""
    pattern = ".*".join(re.escape(" ".join(part.split())) for part in expected.split("..."))
    return re.fullmatch(pattern, " ".join(output.split())) is not None


def _uses_default_node(line):
    command, words = cli, line.split()
    for word in words[1:]:
        if word not in getattr(command, "commands", ()):
            break
        command = command.commands[word]
    defaults = [each for each in command.params if isinstance(each.default, str) and "127.0.0.1:" in each.default]
    return words[0] == "everwrite" and any({"--node", *each.opts}.isdisjoint(words) for each in defaults)


class Terminal:
    """A shell in `folder`. `addresses` maps patterns of the pages' addresses to real ones; the default is us-east."""

    def __init__(self, lab, folder, addresses):
        for name in "redis-cli", "curl", "openssl":
            program(name, "redis-tools, curl, openssl")
        self._lab, self._folder, self._addresses = lab, folder, addresses
        tools = folder / "tools"
        tools.mkdir()
        (tools / "everwrite").write_text(f'#!/bin/sh\nexec {shlex.join(EVERWRITE)} "$@"\n')
        (tools / "everwrite").chmod(0o755)
        self._variables = environment() | {"no_proxy": "127.0.0.1", "PATH": f"{tools}:{os.environ['PATH']}"}

    def follow(self, command, expected):
        """Run a command, which must succeed and print what is expected."""
        if expected.endswith("^C\n"):
            self._interrupt(command, expected.removesuffix("^C\n"))
            return

        def works():
            with self._start(command) as process:
                output = self._finish(process, command)
            if not (READ.search(command) or NOT_APPLIED.match(output)):
                assert matches(expected, output), f"{command}\n{output}"
            return matches(expected, output)

        eventually(works, what=f"{command} prints {expected}")

    def _interrupt(self, command, expected):
        with self._start(command) as process:
            try:
                eventually(
                    lambda: process.poll() is not None or ((text := self._output()) and matches(expected, text)),
                    seconds=READY_SECONDS,
                    what=f"{command} prints {expected}",
                )
                assert process.poll() is None, f"{command}\n{self._output()}"
            finally:
                process.send_signal(signal.SIGINT)
                self._finish(process, command)

    def _start(self, command):
        for shown, real in self._addresses.items():
            command = re.sub(shown, real, command)
        assert not re.search(r":(6379|7379|7380)\b", command), f"{command} names a server that the test lacks"
        if _uses_default_node(command):
            command = re.sub(r"( [|>].*)?$", rf" --node={HOST}:{self._lab.port('us-east', 'http')}\1", command, count=1)
        command = re.sub(r"^redis-cli", "redis-cli --no-raw", command)
        command += f" --data={shlex.quote(str(self._lab.data))}" * command.startswith("everwrite lab ")
        with (self._folder / "output").open("wb") as output:
            return subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", command], cwd=self._folder, env=self._variables,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip

    def _finish(self, process, command):
        try:
            status = process.wait(2 * READY_SECONDS)
        finally:
            process.kill()
        print(f"$ {command}\n{self._output()}")
        assert status == 0, f"{command}\n{self._output()}"
        return self._output()

    def _output(self):
        return (self._folder / "output").read_text()
