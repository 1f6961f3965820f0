"""Answers to the HTTP calls of CLI commands, without a node."""

from everwrite.server.tools.cmdline import config, conflicts, home, region, repair
from everwrite.server.tools.cmdline.support import node_api, unreplicated


def answer_with(monkeypatch, answer):
    """Replace `call_node` for the commands, which then poll without a pause."""
    for module in (config, conflicts, home, node_api, region, repair, unreplicated):
        monkeypatch.setattr(module, "call_node", answer)
    monkeypatch.setattr(node_api, "POLL_SECONDS", 0)
