"""Draw the region state machine into docs/health.md: `python -m tests.server.failover.state_diagram`."""

from __future__ import annotations

from everwrite.server.failover.health import TABLE, State
from tests.support import ROOT

__all__ = ["PAGE", "drawn"]

PAGE = ROOT / "docs" / "health.md"
BEGIN, END = "<!-- python -m tests.server.failover.state_diagram -->", "<!-- end -->"


def drawn() -> str:
    """A Mermaid diagram and the same as a table, in Markdown, with the marks around them."""
    steps = [
        (state.value, step.to.value, signal.value, step.seconds)
        for state, steps in TABLE.items()
        for signal, step in steps.items()
    ]
    lines = [BEGIN, "```mermaid", "stateDiagram-v2", f"    [*] --> {State.HEALTHY.value}"]
    lines += [f"    {before} --> {after}: {signal}" for before, after, signal, _ in steps]
    lines += ["```", "", "| From | To | When | For at least |", "|---|---|---|---|"]
    lines += [f"| {before} | {after} | {signal} | {seconds:g} s |" for before, after, signal, seconds in steps]
    return "\n".join([*lines, "", END])


if __name__ == "__main__":
    page = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(page[: page.index(BEGIN)] + drawn() + page[page.index(END) + len(END) :], encoding="utf-8")
