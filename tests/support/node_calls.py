"""Answers to the HTTP calls of CLI commands, without a node."""

from everwrite.server.tools.cmdline import node_api, region, repair


def answer_with(monkeypatch, answer):
    """Replace `call_node` for `region` and `repair`, which then poll without a pause."""
    for module in (node_api, region, repair):
        monkeypatch.setattr(module, "call_node", answer)
    monkeypatch.setattr(node_api, "POLL_SECONDS", 0)
